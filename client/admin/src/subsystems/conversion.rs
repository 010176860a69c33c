//! The progress of the conversion to erasure coding.

use super::Section;
use crate::health::Condition;
use crate::text::format::human;
use quarry_client::Client;
use serde_json::json;

/// The part of `quarry status` about conversion. It is empty, and costs no request, without an erasure pool.
///
/// # Errors
/// The request fails.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let mut section = Section::default();
    let map = client.map();
    let mut pools = map.topology.pools.values();
    if pools.all(|pool| pool.redundancy.scheme().is_none()) {
        return Ok(section);
    }
    let status = client.convert_status().await?;
    let mut line = format!(
        "{} stored in {} of fragments, {} saved",
        human(status.converted_bytes),
        human(status.fragment_bytes),
        human(status.saved_bytes)
    );
    if status.due_bytes > 0 {
        line += &format!("; {} to convert", human(status.due_bytes));
    }
    section.lines.push(("erasure coding", line));
    if status.failed_chunks > 0 {
        section.conditions.push(Condition::ConversionFailed {
            chunks: status.failed_chunks,
        });
    }
    let value = json!({
        "converted_bytes": status.converted_bytes,
        "fragment_bytes": status.fragment_bytes,
        "saved_bytes": status.saved_bytes,
        "due_bytes": status.due_bytes,
        "failed_chunks": status.failed_chunks,
    });
    section.json.push(("erasure", value));
    Ok(section)
}
