//! A system call, and access to the memory that its arguments point to.

use libc::{c_int, c_long};
use std::ffi::CStr;

/// Why a call has no result yet, or none at all.
pub enum Stop {
    Errno(c_int),
    /// The call is repeated when its thread is woken.
    Wait,
    /// The call returns this when its thread is woken.
    WaitThen(usize),
    /// Linux answers it.
    Real,
}

pub type Answer<T = usize> = Result<T, Stop>;

pub fn errno<T>(code: c_int) -> Answer<T> {
    Err(Stop::Errno(code))
}

/// A system call. Its methods take only addresses that it has passed, with the types that its manual page gives.
pub struct Call {
    pub number: c_long,
    pub args: [usize; 6],
    pub has_waited: bool,
}

impl Call {
    /// # Safety
    /// The arguments must be valid for that system call.
    pub unsafe fn new(number: c_long, args: [usize; 6]) -> Call {
        Call {
            number,
            args,
            has_waited: false,
        }
    }

    pub fn read<T: Copy>(&self, address: usize) -> T {
        // SAFETY: see `new`.
        unsafe { (address as *const T).read_unaligned() }
    }

    /// Does nothing with a null pointer.
    pub fn write<T: Copy>(&self, address: usize, value: T) {
        if address != 0 {
            // SAFETY: see `new`.
            unsafe { (address as *mut T).write_unaligned(value) }
        }
    }

    /// Returns a C structure to the caller, with zeros in the fields that `fill` leaves.
    pub fn output<T: Copy>(&self, address: usize, fill: impl FnOnce(&mut T)) -> Answer {
        // SAFETY: the structures of system calls consist of integers.
        let mut value = unsafe { std::mem::zeroed() };
        fill(&mut value);
        self.write(address, value);
        Ok(0)
    }

    pub fn slice<T>(&self, address: usize, len: usize) -> &[T] {
        if len == 0 {
            &[]
        } else {
            // SAFETY: see `new`.
            unsafe { std::slice::from_raw_parts(address as *const T, len) }
        }
    }

    #[expect(clippy::mut_from_ref, reason = "the memory is the caller's")]
    pub fn buffer<T>(&self, address: usize, len: usize) -> &mut [T] {
        if len == 0 {
            &mut []
        } else {
            // SAFETY: see `new`.
            unsafe { std::slice::from_raw_parts_mut(address as *mut T, len) }
        }
    }

    /// The contents of an array of `iovec`.
    pub fn gather(&self, address: usize, count: usize) -> Vec<u8> {
        let pieces = self.slice::<[usize; 2]>(address, count).iter();
        pieces
            .map(|&[base, len]| self.slice(base, len))
            .collect::<Vec<&[u8]>>()
            .concat()
    }

    /// A null pointer gives the empty path.
    pub fn path(&self, address: usize) -> &[u8] {
        if address == 0 {
            b""
        } else {
            // SAFETY: see `new`.
            unsafe { CStr::from_ptr(address as *const _) }.to_bytes()
        }
    }

    /// A `timespec` in nanoseconds, capped at about a century.
    pub fn nanos(&self, address: usize) -> u64 {
        let [seconds, nanos] = self.read::<[u64; 2]>(address);
        seconds.min(1 << 32) * super::SECOND + nanos
    }
}
