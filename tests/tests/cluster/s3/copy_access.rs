//! Every copier, judged by who can read its result. The table is in `tests/s3/test_copy_access.py`.

use anyhow::Result;

#[test]
fn no_copy_has_a_reader_that_its_source_lacks() -> Result<()> {
    let flags = ["--shards", "2", "--processes"];
    super::pytest(1, &flags, &["test_copy_access.py"])
}
