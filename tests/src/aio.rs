//! Asynchronous writes through the kernel's AIO interface (libaio), as databases issue them.

use anyhow::{Result, ensure};
use std::fs::File;
use std::io::Error;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

/// `IOCB_CMD_PWRITE` of linux/aio_abi.h.
const WRITE: u16 = 1;

/// `struct iocb` of linux/aio_abi.h, on little-endian machines.
#[repr(C)]
#[derive(Default)]
struct Request {
    data: u64,
    key: u32,
    write_flags: i32,
    operation: u16,
    priority: i16,
    file: u32,
    buffer: u64,
    len: u64,
    offset: i64,
    reserved: u64,
    flags: u32,
    event_file: u32,
}

/// `struct io_event` of the same.
#[repr(C)]
#[derive(Default)]
struct Event {
    data: u64,
    request: u64,
    result: i64,
    more: i64,
}

/// Writes all of `bytes`, and waits for the completion event.
pub fn write_at(file: &File, bytes: &[u8], offset: u64) -> Result<()> {
    let request = Request {
        operation: WRITE,
        file: file.as_raw_fd() as u32,
        buffer: bytes.as_ptr() as u64,
        len: bytes.len() as u64,
        offset: offset as i64,
        ..Request::default()
    };
    let (mut context, mut event) = (0u64, Event::default());
    let requests = [&raw const request];
    let check = |done| match done {
        -1 => Err(Error::last_os_error()),
        done => Ok(done),
    };
    // SAFETY: the arguments follow the manual pages, and all buffers outlive the context, which the last call destroys.
    unsafe {
        check(libc::syscall(libc::SYS_io_setup, 1, &raw mut context))?;
        let sent = check(libc::syscall(
            libc::SYS_io_submit,
            context,
            1,
            requests.as_ptr(),
        ));
        let done = sent.and_then(|_| {
            let (events, forever) = (&raw mut event, null_mut::<libc::timespec>());
            check(libc::syscall(
                libc::SYS_io_getevents,
                context,
                1,
                1,
                events,
                forever,
            ))
        });
        check(libc::syscall(libc::SYS_io_destroy, context))?;
        done?;
    }
    ensure!(event.result == bytes.len() as i64, "{}", event.result);
    Ok(())
}
