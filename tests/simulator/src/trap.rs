//! Diverts system calls to the simulated kernel, and switches between threads.
//!
//! Linux's syscall user dispatch turns each call into a signal. A simulated thread has the stack and the thread-local
//! storage that the C library prepared for it, but no thread of the real kernel.

use crate::kernel::{Call, Kernel, Stop};
use libc::{c_int, c_long, c_void};
use std::arch::{asm, naked_asm};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering::Relaxed};

const PR_SET_SYSCALL_USER_DISPATCH: usize = 59;
const SA_RESTORER: c_int = 0x0400_0000;

/// Whether system calls are diverted. Linux reads it at each call. It is false within the simulated kernel.
static DIVERTS: AtomicBool = AtomicBool::new(false);
static KERNEL: AtomicPtr<Kernel> = AtomicPtr::new(std::ptr::null_mut());

/// Stacks have the same addresses in every run, because a thread's address is its id.
static NEXT_STACK: AtomicUsize = AtomicUsize::new(1 << 44);

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

pub fn is_diverted() -> bool {
    IS_SIMULATED.get() && DIVERTS.load(Relaxed)
}

/// Runs `work` with real system calls.
pub fn outside<T>(work: impl FnOnce() -> T) -> T {
    let before = DIVERTS.load(Relaxed);
    DIVERTS.store(false, Relaxed);
    let result = work();
    DIVERTS.store(before, Relaxed);
    result
}

pub fn with_kernel<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    assert!(is_diverted(), "this code must run within a simulation");
    // SAFETY: one real thread runs all simulated ones, which never switch within `work`. The assertion rules out nesting.
    outside(|| work(unsafe { &mut *KERNEL.load(Relaxed) }))
}

/// Makes a system call to Linux.
///
/// # Safety
/// As for that call.
unsafe fn real_call(number: c_long, args: [usize; 6]) -> isize {
    let result;
    // SAFETY: this is the calling convention of Linux.
    unsafe {
        asm!("syscall", inlateout("rax") number as isize => result, in("rdi") args[0], in("rsi") args[1],
            in("rdx") args[2], in("r10") args[3], in("r8") args[4], in("r9") args[5], out("rcx") _, out("r11") _);
    }
    result
}

/// Makes the calling thread the first of a simulation, for the rest of the process.
pub fn enter(kernel: Kernel) {
    crate::cpp::make_deterministic();
    KERNEL.store(Box::leak(Box::new(kernel)), Relaxed);
    let restorer = return_from_signal as *const () as usize;
    let flags = libc::SA_SIGINFO | libc::SA_NODEFER | SA_RESTORER;
    let action = [on_signal as *const () as usize, flags as usize, restorer, 0];
    let dispatch = [
        PR_SET_SYSCALL_USER_DISPATCH,
        1,
        restorer,
        8,
        DIVERTS.as_ptr() as usize,
        0,
    ];
    // SAFETY: `action` has the layout of the kernel's sigaction, and the selector is a static.
    let result = unsafe {
        // With these settings malloc reads no files, which the simulated kernel could not answer without allocating.
        libc::mallopt(libc::M_TRIM_THRESHOLD, c_int::MAX);
        libc::mallopt(libc::M_TOP_PAD, 16 << 20);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 2 << 20);
        libc::signal(libc::SIGSEGV, libc::SIG_DFL);
        real_call(
            libc::SYS_rt_sigaction,
            [libc::SIGSYS as usize, action.as_ptr() as usize, 0, 8, 0, 0],
        );
        real_call(libc::SYS_prctl, dispatch)
    };
    assert_eq!(result, 0, "the simulation needs Linux 5.11 or later");
    IS_SIMULATED.set(true);
    DIVERTS.store(true, Relaxed);
}

/// The only system call that is never diverted.
#[unsafe(naked)]
extern "C" fn return_from_signal() {
    naked_asm!("mov eax, 15", "syscall", "ud2")
}

unsafe extern "C" fn on_signal(_: c_int, _: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    use libc::{REG_R8, REG_R9, REG_R10, REG_RAX, REG_RDI, REG_RDX, REG_RIP, REG_RSI};
    // SAFETY: Linux passes the registers of the interrupted call, whose caller vouches for the arguments.
    unsafe {
        let registers = &mut (*context).uc_mcontext.gregs;
        let register = |name: c_int| registers[name as usize] as usize;
        let mut args = [REG_RDI, REG_RSI, REG_RDX, REG_R10, REG_R8, REG_R9].map(register);
        let number = register(REG_RAX) as c_long;
        if number == libc::SYS_clone {
            // The new stack gets the frame that `switch` expects, with the address after the call in rbp.
            let frame = [
                args[4],
                0,
                0,
                0,
                0,
                0,
                register(REG_RIP),
                start_thread as *const () as usize,
            ];
            args[1] -= size_of_val(&frame);
            (args[1] as *mut [usize; 8]).write(frame);
        }
        registers[REG_RAX as usize] = simulate(number, args) as i64;
    }
}

/// Returns from `clone` in the new thread.
#[unsafe(naked)]
extern "C" fn start_thread() {
    extern "C" fn mark() {
        IS_SIMULATED.set(true);
    }
    naked_asm!("call {}", "xor eax, eax", "jmp rbp", sym mark)
}

/// Suspends this thread with its stack pointer in `from`, and resumes the one whose stack pointer is in `to`.
#[unsafe(naked)]
unsafe extern "C" fn switch(from: *mut usize, to: *const usize) {
    naked_asm!(
        "push rbp; push rbx; push r12; push r13; push r14; push r15; rdfsbase rax; push rax",
        "mov [rdi], rsp; mov rsp, [rsi]",
        "pop rax; wrfsbase rax; pop r15; pop r14; pop r13; pop r12; pop rbx; pop rbp; ret",
    )
}

/// Runs a system call to its end, and other threads while it waits.
///
/// # Safety
/// As for that call.
unsafe fn simulate(number: c_long, mut args: [usize; 6]) -> isize {
    if number == libc::SYS_mmap && args[3] as c_int & libc::MAP_STACK != 0 {
        args[0] = NEXT_STACK.fetch_add(args[1].next_multiple_of(1 << 20), Relaxed);
    }
    let run_others = || {
        let (from, to) = with_kernel(Kernel::schedule);
        // SAFETY: both point into the table of threads, which has not changed since.
        unsafe { switch(from, to) };
    };
    // SAFETY: the arguments are the caller's.
    let mut call = unsafe { Call::new(number, args) };
    loop {
        match with_kernel(|kernel| kernel.answer(&call)) {
            Ok(value) => return value as isize,
            Err(Stop::Errno(code)) => return -(code as isize),
            // SAFETY: as above.
            Err(Stop::Real) => return outside(|| unsafe { real_call(number, args) }),
            Err(Stop::Wait) => run_others(),
            Err(Stop::WaitThen(value)) => {
                run_others();
                return value as isize;
            }
        }
        call.has_waited = true;
    }
}

/// Replaces the C library's function, which Rust's locks use.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> isize {
    // SAFETY: the arguments are the caller's.
    unsafe {
        let result = if is_diverted() {
            simulate(number, [a, b, c, d, e, f])
        } else {
            real_call(number, [a, b, c, d, e, f])
        };
        if !(-4095..0).contains(&result) {
            return result;
        }
        *libc::__errno_location() = -result as c_int;
    }
    -1
}

macro_rules! replace {
    ($($function:ident = $number:ident),*) => {$(
        #[allow(
            invalid_runtime_symbol_definitions,
            reason = "callers use the C library's signature, whose arguments and result are in the same registers"
        )]
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $function(a: usize, b: usize, c: usize, d: usize, e: usize) -> isize {
            // SAFETY: the function has the arguments of its system call, which ignores the other registers.
            unsafe { syscall(libc::$number, a, b, c, d, e, 0) }
        }
    )*};
}

// The C library answers these without a system call.
replace!(
    clock_gettime = SYS_clock_gettime,
    gettimeofday = SYS_gettimeofday,
    time = SYS_time,
    getrandom = SYS_getrandom
);
// These are frequent, and a signal costs microseconds.
replace!(
    epoll_wait = SYS_epoll_wait,
    write = SYS_write,
    sendmsg = SYS_sendmsg,
    recvmmsg = SYS_recvmmsg
);
replace!(
    uname = SYS_uname,
    statx = SYS_statx,
    readlink = SYS_readlink,
    close = SYS_close,
    fcntl = SYS_fcntl
);

/// RocksDB's background threads serve all databases of the process, so they must not end with the host that started
/// them. Unlike Rust's threads, they have no attributes.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: usize,
    attributes: usize,
    start: usize,
    argument: usize,
) -> c_int {
    type Create = unsafe extern "C" fn(usize, usize, usize, usize) -> c_int;
    if attributes == 0 && is_diverted() {
        with_kernel(|kernel| kernel.thread().is_child_shared = true);
    }
    // SAFETY: this calls the C library's function with the caller's arguments.
    unsafe {
        let create = libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr());
        std::mem::transmute::<*mut c_void, Create>(create)(thread, attributes, start, argument)
    }
}
