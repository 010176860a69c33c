//! The global allocator. Its entry points are compiled in the crate that declares it, so a crate of its own keeps them
//! optimized in builds that do not optimize the command line.

/// With glibc's allocator a metaserver creates 10 to 20% fewer files per second in the same memory.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
