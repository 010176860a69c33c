//! File descriptors, and the edge-triggered epoll that Tokio uses. Numbers are never reused.

use super::files::OpenFile;
use super::network::Socket;
use super::threads::Threads;
use super::{Answer, Call, Kernel, Stop, errno};
use libc::*;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Above the process's real descriptors.
const FIRST: usize = 1_000;

#[derive(Clone)]
pub enum Object {
    File(Rc<OpenFile>),
    Socket(Rc<Socket>),
    Epoll(Rc<Epoll>),
    /// An eventfd, or an end of the socket pair through which Tokio would receive signals.
    Event(Rc<Watch>),
}

#[derive(Default)]
pub struct Epoll {
    pending: RefCell<Vec<epoll_event>>,
    waiter: Cell<Option<usize>>,
}

/// An object's registration with an epoll, and its token.
#[derive(Default)]
pub struct Watch(RefCell<Option<(Rc<Epoll>, u64)>>);

impl Watch {
    pub fn notify(&self, events: c_int, threads: &mut Threads) {
        let Some((epoll, token)) = &*self.0.borrow() else {
            return;
        };
        let mut pending = epoll.pending.borrow_mut();
        match pending.iter_mut().find(|event| event.u64 == *token) {
            Some(event) => event.events |= events as u32,
            None => pending.push(epoll_event {
                events: events as u32,
                u64: *token,
            }),
        }
        if let Some(thread) = epoll.waiter.take() {
            threads.wake(thread);
        }
    }

    fn set(&self, new: Option<(Rc<Epoll>, u64)>) {
        if let Some((epoll, token)) = self.0.replace(new) {
            epoll
                .pending
                .borrow_mut()
                .retain(|event| event.u64 != token);
        }
    }
}

fn slot(descriptor: usize) -> usize {
    (descriptor as u32 as usize).wrapping_sub(FIRST)
}

impl Kernel {
    pub(super) fn install(&mut self, object: Object) -> Answer {
        self.descriptors.push(Some(object));
        Ok(FIRST + self.descriptors.len() - 1)
    }

    pub(super) fn object(&self, descriptor: usize) -> Answer<Object> {
        self.descriptors
            .get(slot(descriptor))
            .cloned()
            .flatten()
            .ok_or(Stop::Errno(EBADF))
    }

    /// Writes to an eventfd. Returns false for any other descriptor.
    pub(super) fn signal_event(&mut self, descriptor: usize) -> bool {
        let Ok(Object::Event(watch)) = self.object(descriptor) else {
            return false;
        };
        watch.notify(EPOLLIN, &mut self.threads);
        true
    }

    pub(super) fn descriptor_call(&mut self, call: &Call) -> Answer {
        let [a, b, c, d, ..] = call.args;
        match call.number {
            SYS_epoll_create1 => self.install(Object::Epoll(Rc::default())),
            SYS_eventfd2 => self.install(Object::Event(Rc::default())),
            SYS_socketpair => {
                for end in call.buffer(d, 2) {
                    *end = self.install(Object::Event(Rc::default()))? as c_int;
                }
                Ok(0)
            }
            SYS_close => {
                self.object(a)?;
                self.descriptors[slot(a)] = None;
                Ok(0)
            }
            SYS_fcntl => match (self.object(a)?, b as c_int) {
                (object, F_DUPFD | F_DUPFD_CLOEXEC) => self.install(object),
                (Object::File(file), F_GETFL) => Ok(file.flags as usize),
                (_, F_GETFL) => Ok((O_RDWR | O_NONBLOCK) as usize),
                // No two processes share a disk, so locks never conflict.
                (_, F_GETLK | F_OFD_GETLK) => call.output(c, |kind| *kind = F_UNLCK as c_short),
                _ => Ok(0),
            },
            _ => {
                let Object::Epoll(epoll) = self.object(a)? else {
                    return errno(EINVAL);
                };
                let new =
                    (b as c_int != EPOLL_CTL_DEL).then(|| (epoll, call.read::<epoll_event>(d).u64));
                match self.object(c)? {
                    Object::Event(watch) => watch.set(new),
                    Object::Socket(socket) => {
                        socket.watch.set(new);
                        socket.watch.notify(EPOLLIN | EPOLLOUT, &mut self.threads);
                    }
                    _ => return errno(EPERM),
                }
                Ok(0)
            }
        }
    }

    pub(super) fn wait_for_events(&mut self, call: &Call) -> Answer {
        let [descriptor, events, limit, millis, ..] = call.args;
        let Object::Epoll(epoll) = self.object(descriptor)? else {
            return errno(EINVAL);
        };
        let mut pending = epoll.pending.borrow_mut();
        epoll.waiter.set(None);
        if self.is_dead() {
            return self.wait(None);
        }
        if !call.has_waited {
            // Even a busy thread ends its turn here.
            let millis = if pending.is_empty() { millis as c_int } else { 0 };
            epoll.waiter.set(Some(self.threads.current));
            return self.wait(u64::try_from(millis).ok().map(|millis| millis * 1_000_000));
        }
        let count = pending.len().min(limit as u32 as usize);
        call.buffer(events, count)
            .copy_from_slice(pending.drain(..count).as_slice());
        Ok(count)
    }
}
