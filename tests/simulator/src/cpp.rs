//! Removes the randomness that reaches RocksDB without a system call.
//!
//! RocksDB derives ids from the processor's random numbers, and flushes column families in the order of a hash of their
//! addresses. The C++ library may be linked statically, so its functions are overwritten with jumps to those below.

use libc::{MAP_ANONYMOUS, MAP_NORESERVE, MAP_PRIVATE, PROT_EXEC, PROT_READ, PROT_WRITE};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The heap of small C++ objects. No other allocation, such as for a log message, changes their addresses.
const HEAP: Range<usize> = 1 << 43..(1 << 43) + (4 << 30);
const OBJECT_LEN_MAX: usize = 16 << 10;
const GRAIN: usize = 16;

/// Marks a length in the header of a block for `malloc_usable_size`, which then reads nothing else.
const IS_MAPPED: usize = 2;

static END: AtomicUsize = AtomicUsize::new(HEAP.start);

/// The first free block of each length. Each has the address of the next.
static FREE: [AtomicUsize; OBJECT_LEN_MAX / GRAIN + 1] = [const { AtomicUsize::new(0) }; _];

unsafe extern "C" {
    #[link_name = "_ZNSt13random_device9_M_getvalEv"]
    fn random_device();
    #[link_name = "_Znwm"]
    fn operator_new();
    #[link_name = "_ZdlPv"]
    fn operator_delete();
}

extern "C" fn zero() -> u32 {
    0
}

unsafe extern "C" fn allocate(len: usize) -> usize {
    let grains = len.max(1).div_ceil(GRAIN);
    // SAFETY: one thread runs at a time, and the blocks are within the mapped heap.
    unsafe {
        let Some(free) = FREE.get(grains) else {
            return libc::malloc(len) as usize;
        };
        let mut block = free.load(Relaxed);
        if block == 0 {
            block = END.fetch_add((grains + 1) * GRAIN, Relaxed) + GRAIN;
            (block as *mut usize)
                .sub(1)
                .write((grains + 1) * GRAIN + IS_MAPPED);
        } else {
            free.store((block as *const usize).read(), Relaxed);
        }
        block
    }
}

unsafe extern "C" fn release(block: *mut usize) {
    // SAFETY: the block is from `allocate`, or from `malloc` if it is outside the heap.
    unsafe {
        if !HEAP.contains(&block.addr()) {
            return libc::free(block.cast());
        }
        let free = &FREE[block.sub(1).read() / GRAIN - 1];
        block.write(free.load(Relaxed));
        free.store(block.addr(), Relaxed);
    }
}

/// No other thread may run C++ code from now on.
pub fn make_deterministic() {
    let replacements = [
        (random_device as *mut u8, zero as *const ()),
        (operator_new as *mut u8, allocate as *const ()),
        (operator_delete as *mut u8, release as *const ()),
    ];
    // SAFETY: the functions are 16 bytes apart or more, and their replacements have the same signatures.
    unsafe {
        let flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
        let heap = libc::mmap(
            HEAP.start as *mut _,
            HEAP.len(),
            PROT_READ | PROT_WRITE,
            flags,
            -1,
            0,
        );
        assert_eq!(heap.addr(), HEAP.start, "cannot map the heap for C++");
        libc::madvise(heap, HEAP.len(), libc::MADV_HUGEPAGE);
        for (function, replacement) in replacements {
            let page = function.map_addr(|at| at & !4_095).cast();
            assert_eq!(
                libc::mprotect(page, 8_192, PROT_READ | PROT_WRITE | PROT_EXEC),
                0
            );
            // mov rax, replacement; jmp rax
            let jump = [
                &[0x48, 0xb8][..],
                &replacement.addr().to_le_bytes(),
                &[0xff, 0xe0],
            ]
            .concat();
            function.copy_from(jump.as_ptr(), jump.len());
        }
    }
}
