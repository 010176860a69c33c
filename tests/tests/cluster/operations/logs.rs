//! Processes whose log and output cannot be written.

#[test]
fn no_process_dies_of_a_closed_pipe_a_full_disk_or_a_file_size_limit() -> anyhow::Result<()> {
    crate::nbd::run_with_own_servers(include_str!("logs.sh"))
}
