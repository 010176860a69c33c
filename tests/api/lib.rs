//! One program for each release, written against its API. They are compiled, but never run.
//!
//! The programs are frozen: if one stops compiling, fix the library. `scripts/gate/api.sh` checks the rest of the API.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(dead_code, deprecated, clippy::large_futures)]

mod release_0_1;
mod release_0_2;
mod release_0_3;
mod release_0_4;
mod release_0_5;
