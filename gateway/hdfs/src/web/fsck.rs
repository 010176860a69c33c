//! The report of `hdfs fsck`. Like the NameNode's, it uses what the servers know, and reads no data.

use super::request::Request;
use crate::error::{Class, Result};
use crate::proto::*;

/// The client derives its exit code from the end of the last line.
pub(super) async fn report(request: &Request) -> String {
    let path = request.params.get("path").unwrap_or("/");
    check(request, path)
        .await
        .unwrap_or_else(|error| match error.class {
            Class::FileNotFound => format!("Path '{path}' does not exist\n"),
            _ => format!("{error}\n\nFsck on path '{path}' FAILED\n"),
        })
}

async fn check(request: &Request, path: &str) -> Result<String> {
    let has = |option| request.params.get(option).is_some();
    if let Some(option) = ["move", "delete", "files", "blockid", "openforwrite"]
        .into_iter()
        .find(|option| has(*option))
    {
        let text = format!(
            "-{option} is not supported: use 'quarry fsck', 'quarry locate' or 'hdfs dfsadmin -listOpenFiles'"
        );
        return Err(Class::UnsupportedOperation.error(text));
    }
    let GetContentSummaryResponse { summary } = request
        .rpc(
            "getContentSummary",
            GetContentSummaryRequest {
                path: path.to_owned(),
            },
        )
        .await?;
    let stats: GetFsReplicatedBlockStatsResponse =
        request.rpc("getFsReplicatedBlockStats", ()).await?;
    let verdict = match stats.missing_blocks + stats.corrupt_blocks {
        0 if has("listcorruptfileblocks") => {
            return Ok(format!(
                "The filesystem under path '{path}' has no CORRUPT files\n"
            ));
        }
        0 => "HEALTHY",
        _ if path == "/" && !has("listcorruptfileblocks") => "CORRUPT",
        _ => {
            return Err(Class::Io
                .error("some data of the cluster is unreadable: 'quarry fsck' lists the files"));
        }
    };
    Ok(format!(
        "Status: {verdict}\n Total size:\t{} B\n Total dirs:\t{}\n Total files:\t{}\n\n\
         In the whole cluster:\n Under-replicated placement groups:\t{}\n Unreadable placement groups:\t{}\n \
         Lost chunks:\t{}\n\nThe filesystem under path '{path}' is {verdict}\n",
        summary.length,
        summary.directory_count,
        summary.file_count,
        stats.low_redundancy,
        stats.missing_blocks,
        stats.corrupt_blocks,
    ))
}
