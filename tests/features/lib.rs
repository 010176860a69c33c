//! An empty crate that depends on everything.
//!
//! Cargo chooses the features of dependencies from the packages it is asked to build, so `cargo test -p quarry-common`
//! alone would compile a second copy of most of them. `scripts/test.sh` adds `-p quarry-features`, which has no tests
//! and builds nothing, but makes Cargo choose the features of the whole workspace.

// Cargo warns of a dependency that nothing uses.
use clap_complete as _;
use clap_mangen as _;
use quarry_allocator as _;
use quarry_backup as _;
use quarry_bench as _;
use quarry_csi as _;
use quarry_deploy as _;
use quarry_nbd as _;
use quarry_tests as _;
