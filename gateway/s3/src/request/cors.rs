//! Tells browsers which web origins may use a bucket (CORS). This grants no access: requests still need their signatures.

use crate::access::matches;
use crate::gateway::Gateway;
use crate::settings::Settings;
use http::Method;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use s3s::dto::{CORSConfiguration, CORSRule};
use s3s::{Body, HttpResponse, S3ErrorCode, S3Result, s3_error};

const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

/// As in S3.
const RULES_MAX: usize = 100;

/// Bounds the work of matching: the bytes of an origin, and of the list of headers in a preflight request.
const ASKED_LEN_MAX: usize = 2 << 10;

/// Refuses rules that S3 would refuse.
pub(crate) fn check(configuration: &CORSConfiguration) -> S3Result<()> {
    if !(1..=RULES_MAX).contains(&configuration.cors_rules.len()) {
        return Err(s3_error!(
            MalformedXML,
            "a CORS configuration has 1 to {RULES_MAX} rules"
        ));
    }
    for rule in &configuration.cors_rules {
        if let Some(method) = rule
            .allowed_methods
            .iter()
            .find(|method| !METHODS.contains(&method.as_str()))
        {
            return Err(s3_error!(
                InvalidRequest,
                "invalid AllowedMethod {method:?}: expected GET, HEAD, PUT, POST or DELETE"
            ));
        }
        let mut patterns = rule
            .allowed_origins
            .iter()
            .chain(rule.allowed_headers.iter().flatten());
        if let Some(pattern) = patterns.find(|pattern| pattern.matches('*').count() > 1) {
            return Err(s3_error!(
                InvalidRequest,
                "{pattern:?} has more than one '*'"
            ));
        }
        if let Some(name) = rule
            .expose_headers
            .iter()
            .flatten()
            .find(|name| name.parse::<HeaderName>().is_err())
        {
            return Err(s3_error!(
                InvalidRequest,
                "invalid ExposeHeader {name:?}: expected the name of a header"
            ));
        }
    }
    Ok(())
}

/// The origin of a request and what it asks for, with the rule that allows it.
#[derive(Default)]
pub(super) struct CrossOrigin {
    origin: String,
    method: String,
    headers: String,
    rule: Option<CORSRule>,
    /// The bucket has no rules, so the gateway's setting applies.
    is_default: bool,
}

impl CrossOrigin {
    pub async fn of(gateway: &Gateway, head: &Parts) -> CrossOrigin {
        let text = |name| Some(head.headers.get(name)?.to_str().ok()?.to_owned());
        let own_method = || (head.method != Method::OPTIONS).then(|| head.method.to_string());
        let Some(origin) = text(header::ORIGIN) else {
            return CrossOrigin::default();
        };
        let mut asked = CrossOrigin {
            origin,
            method: text(header::ACCESS_CONTROL_REQUEST_METHOD)
                .or_else(own_method)
                .unwrap_or_default(),
            headers: text(header::ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default(),
            ..CrossOrigin::default()
        };
        let path = gateway.domains.locate(head);
        let settings = match path.as_ref().and_then(|path| path.get_bucket_name()) {
            Some(bucket) => match Settings::cached(gateway, bucket).await {
                Err(error) if *error.code() != S3ErrorCode::NoSuchBucket => return asked,
                found => found.ok(),
            },
            None => None,
        };
        let configured = settings
            .as_ref()
            .and_then(|settings| settings.cors.as_deref());
        let default = [CORSRule {
            allowed_origins: gateway.config.cors_origins.clone(),
            allowed_methods: METHODS.map(str::to_owned).into(),
            allowed_headers: Some(vec!["*".to_owned()]),
            ..CORSRule::default()
        }];
        asked.rule = configured
            .unwrap_or(&default)
            .iter()
            .find(|rule| asked.is_allowed_by(rule))
            .cloned();
        asked.is_default = configured.is_none();
        asked
    }

    fn is_allowed_by(&self, rule: &CORSRule) -> bool {
        let is_among = |patterns: &[String], text: &str| {
            let text = text.trim().to_ascii_lowercase();
            patterns.iter().any(|pattern| {
                matches(
                    &pattern.trim().trim_end_matches('/').to_ascii_lowercase(),
                    &text,
                )
            })
        };
        let mut headers = self.headers.split(',').filter(|name| !name.is_empty());
        self.origin.len() + self.headers.len() <= ASKED_LEN_MAX
            && rule.allowed_methods.contains(&self.method)
            && is_among(&rule.allowed_origins, &self.origin)
            && headers
                .all(|name| is_among(rule.allowed_headers.as_deref().unwrap_or_default(), name))
    }

    /// Answers an `OPTIONS` request.
    pub fn preflight(&self) -> S3Result<HttpResponse> {
        match self.rule {
            Some(_) => Ok(HttpResponse::new(Body::empty())),
            None if self.method.is_empty() => Err(s3_error!(
                InvalidRequest,
                "a preflight request needs the headers Origin and Access-Control-Request-Method"
            )),
            None => Err(s3_error!(
                AccessDenied,
                "no CORS rule allows this origin, method and headers"
            )),
        }
    }

    /// Adds the headers with which a browser lets a script see the response.
    pub fn annotate(&self, response: &mut HeaderMap) {
        // Even without an origin, or a cache would give this response to a script.
        response.append(header::VARY, HeaderValue::from_static("Origin"));
        let Some(rule) = &self.rule else {
            return;
        };
        let exposed = if self.is_default {
            Vec::from_iter(
                response
                    .keys()
                    .map(HeaderName::as_str)
                    .chain(["date", "x-amz-request-id"]),
            )
            .join(", ")
        } else {
            rule.expose_headers
                .as_deref()
                .unwrap_or_default()
                .join(", ")
        };
        let is_for_all =
            !self.is_default && rule.allowed_origins.iter().any(|origin| origin == "*");
        let (origin, credentials) =
            if is_for_all { ("*", "") } else { (self.origin.as_str(), "true") };
        let age = rule
            .max_age_seconds
            .map(|age| age.to_string())
            .unwrap_or_default();
        for (name, text) in [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials),
            (header::ACCESS_CONTROL_ALLOW_METHODS, &self.method),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, &self.headers),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, &exposed),
            (header::ACCESS_CONTROL_MAX_AGE, &age),
        ] {
            if let (false, Ok(value)) = (text.is_empty(), text.parse()) {
                response.insert(name, value);
            }
        }
    }
}
