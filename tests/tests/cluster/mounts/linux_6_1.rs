//! The mount's tests on the kernel of Debian 12. Its FUSE differs from a current one in direct IO and in the cache of names.

use anyhow::Result;
use quarry_tests::guest;

#[test]
fn no_write_is_lost() -> Result<()> {
    guest::run(&[
        "every_kind_of_io_sees_the_others",
        "a_failed_asynchronous_write",
    ])
}

mod long {
    use super::*;

    #[test]
    fn sizes_and_names_are_coherent() -> Result<()> {
        guest::run(&[
            "a_remote_truncation",
            "a_seek_finds_no_size",
            "a_name_never_arrives_before_its_data",
            "an_open_file_does_not_fail_the_rename",
            "the_pieces_of_an_asynchronous_append",
        ])
    }

    #[test]
    fn pjdfstest_passes() -> Result<()> {
        guest::run(&["suites::pjdfstest_passes"])
    }

    #[test]
    fn fsx_passes() -> Result<()> {
        guest::run(&["suites::fsx_passes"])
    }
}
