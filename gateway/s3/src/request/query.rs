//! Decodes a query string in the same way as s3s.

use http::Uri;
use percent_encoding::percent_decode_str;

/// The parameters of a query, in their order.
pub(crate) struct Query(pub Vec<(String, String)>);

impl Query {
    pub fn of(uri: &Uri) -> Query {
        let pairs = uri.query().unwrap_or_default().split('&');
        let parameters = pairs.filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        });
        Query(parameters.collect())
    }

    /// The first value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Removes parameters by name, and leaves the encoding of the others as it is.
pub(super) fn remove_parameters(uri: &mut Uri, is_removed: impl Fn(&str) -> bool) {
    let is_kept = |pair: &&str| !is_removed(&decode(pair.split('=').next().unwrap_or_default()));
    let pairs = uri.query().unwrap_or_default().split('&');
    if !pairs.clone().all(|pair| is_kept(&pair)) {
        let query = Vec::from_iter(pairs.filter(is_kept)).join("&");
        *uri = format!("{}?{query}", uri.path())
            .parse()
            .unwrap_or_default();
    }
}

fn decode(text: &str) -> String {
    let spaced = text.replace('+', " ");
    percent_decode_str(&spaced).decode_utf8_lossy().into_owned()
}
