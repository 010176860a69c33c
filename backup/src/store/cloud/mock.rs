//! A small S3 server on loopback that injects faults. It also answers as an HTTP proxy for itself.

use super::Cloud;
use bytes::Bytes;
use quarry_common::task;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

/// A fault injected into one request.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// The connection is reset and the request has no effect.
    Reset,
    /// The connection is reset after the request has taken effect.
    ResetAfter,
    /// The response ends after half of its body.
    Truncate,
    /// No response comes.
    Hang,
    /// An error with this status and code.
    Status(u16, &'static str),
}

/// How the server treats `If-None-Match`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Conditions {
    #[default]
    Honoured,
    Refused,
    Ignored,
}

pub struct Request {
    pub method: String,
    /// The path and query, or the whole URL if the client uses a proxy.
    pub target: String,
    /// The object's name in the repository. Empty for requests on the bucket.
    pub name: String,
    pub headers: HashMap<String, String>,
    body: Vec<u8>,
}

type Injector = Box<dyn FnMut(&Request) -> Option<Fault> + Send>;

#[derive(Default)]
pub struct State {
    /// Contents and modification time, in seconds.
    pub objects: BTreeMap<String, (Bytes, i64)>,
    pub archived: BTreeSet<String>,
    pub conditions: Conditions,
    /// A header that uploads need, in lowercase.
    pub required_header: Option<&'static str>,
    /// Objects can be neither replaced nor deleted.
    pub is_locked: bool,
    pub lacks_bulk_delete: bool,
    /// A pause after each 256 KiB of a request body.
    pub pause: Option<Duration>,
    /// Method and target of every request.
    pub log: Vec<String>,
    injector: Option<Injector>,
    clock: i64,
}

struct Response {
    status: u16,
    headers: String,
    body: Bytes,
}

fn response(status: u16, body: impl Into<Bytes>) -> Response {
    let headers = String::new();
    let body = body.into();
    Response {
        status,
        headers,
        body,
    }
}

fn error(status: u16, code: &str, message: &str) -> Response {
    response(
        status,
        format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"),
    )
}

impl State {
    fn answer(&mut self, request: &Request) -> Response {
        self.clock += 1;
        match request.method.as_str() {
            "GET" if request.name.is_empty() => self.list(&request.target),
            "GET" | "HEAD" => self.get(request),
            "PUT" => self.put(request),
            "DELETE" if self.is_locked => error(403, "AccessDenied", "Access Denied"),
            "DELETE" => {
                self.objects.remove(&request.name);
                response(204, "")
            }
            _ if self.lacks_bulk_delete => error(501, "NotImplemented", "Not implemented"),
            _ => {
                let body = std::str::from_utf8(&request.body).unwrap();
                let key = body.split("Key>").nth(1).unwrap().trim_end_matches("</");
                let entry = if self.is_locked {
                    let why = "<Code>AccessDenied</Code><Message>Access Denied</Message>";
                    format!("<Error><Key>{key}</Key>{why}</Error>")
                } else {
                    self.objects.remove(key.strip_prefix("repo/").unwrap());
                    format!("<Deleted><Key>{key}</Key></Deleted>")
                };
                response(200, format!("<DeleteResult>{entry}</DeleteResult>"))
            }
        }
    }

    fn list(&self, target: &str) -> Response {
        let prefix = target
            .split(['?', '&'])
            .find_map(|pair| pair.strip_prefix("prefix="));
        let prefix = prefix.unwrap().replace("%2F", "/");
        let mut body = String::from("<ListBucketResult>");
        for (name, (bytes, modified)) in &self.objects {
            if format!("repo/{name}").starts_with(&prefix) {
                let time = jiff::Timestamp::from_second(1_700_000_000 + modified).unwrap();
                let len = bytes.len();
                body += &format!(
                    "<Contents><Key>repo/{name}</Key><Size>{len}</Size><LastModified>{time}</LastModified></Contents>"
                );
            }
        }
        response(200, body + "</ListBucketResult>")
    }

    fn get(&self, request: &Request) -> Response {
        let Some((bytes, modified)) = self.objects.get(&request.name) else {
            return error(404, "NoSuchKey", "The specified key does not exist.");
        };
        if self.archived.contains(&request.name) {
            let message = "The operation is not valid for the object's storage class";
            return error(403, "InvalidObjectState", message);
        }
        let mut found = response(200, bytes.clone());
        if let Some(range) = request.headers.get("range") {
            let (first, last) = range["bytes=".len()..].split_once('-').unwrap();
            let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
            if first >= bytes.len() {
                return error(416, "InvalidRange", "The range is not satisfiable");
            }
            let last = last.min(bytes.len() - 1);
            found = response(206, bytes.slice(first..=last));
            found.headers = format!("Content-Range: bytes {first}-{last}/{}\r\n", bytes.len());
        }
        found.headers += &format!("ETag: \"{modified}\"\r\n");
        found.headers += "Last-Modified: Tue, 14 Nov 2023 22:13:20 GMT\r\n";
        found
    }

    fn put(&mut self, request: &Request) -> Response {
        let exists = self.objects.contains_key(&request.name);
        let is_conditional = request.headers.contains_key("if-none-match");
        if is_conditional && self.conditions == Conditions::Refused {
            return error(501, "NotImplemented", "A header is not implemented");
        }
        if self
            .required_header
            .is_some_and(|name| !request.headers.contains_key(name))
        {
            let message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with \
                           Object Lock parameters";
            return error(400, "InvalidRequest", message);
        }
        if exists && is_conditional && self.conditions == Conditions::Honoured {
            return error(412, "PreconditionFailed", "A precondition did not hold");
        }
        if exists && self.is_locked {
            return error(403, "AccessDenied", "Access Denied");
        }
        let object = (request.body.clone().into(), self.clock);
        self.objects.insert(request.name.clone(), object);
        let mut stored = response(200, "");
        stored.headers = format!("ETag: \"{}\"\r\n", self.clock);
        stored
    }
}

/// A server with the bucket `bucket`, which holds the repository `repo`.
pub struct Mock {
    pub endpoint: String,
    state: Arc<Mutex<State>>,
    _server: AbortOnDropHandle<()>,
}

impl Mock {
    pub async fn start() -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        let server = task::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                task::spawn(serve(shared.clone(), stream));
            }
        });
        Mock {
            endpoint,
            state,
            _server: AbortOnDropHandle::new(server),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// From now on, `injector` decides the fault of each request.
    pub fn inject(&self, injector: impl FnMut(&Request) -> Option<Fault> + Send + 'static) {
        self.state().injector = Some(Box::new(injector));
    }

    /// Applies `fault` to the next `count` requests.
    pub fn fail_next(&self, mut count: u32, fault: Fault) {
        self.inject(move |request| {
            // On a busy machine, the outage detector sends a probe beside the request under test.
            if request.method == "HEAD" && request.target.ends_with("/any") {
                return None;
            }
            count = count.checked_sub(1)?;
            Some(fault)
        });
    }

    /// The names of the objects that begin with `prefix`.
    pub fn names(&self, prefix: &str) -> Vec<String> {
        let state = self.state();
        let names = state.objects.keys().filter(|name| name.starts_with(prefix));
        names.cloned().collect()
    }

    /// A client with static credentials and this endpoint, which ignores the environment of the process.
    pub fn client(&self, more: &[(&str, &str)]) -> Cloud {
        self.client_of("s3://bucket/repo", more)
    }

    /// Like [`Mock::client`], for a folder below the repository.
    pub fn client_of(&self, url: &str, more: &[(&str, &str)]) -> Cloud {
        let variables = [
            ("AWS_ENDPOINT_URL", self.endpoint.as_str()),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            // An explicit proxy that is not used disables HTTP_PROXY and its relatives.
            ("AWS_PROXY_URL", self.endpoint.as_str()),
            ("AWS_PROXY_EXCLUDES", "127.0.0.1"),
        ];
        let variables = variables.iter().chain(more);
        let variables = variables.map(|(name, value)| (name.to_string(), value.to_string()));
        Cloud::with_variables(url, variables).unwrap()
    }
}

async fn read_request(
    stream: &mut BufReader<TcpStream>,
    state: &Mutex<State>,
) -> io::Result<Request> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match line.trim_end() {
            "" => break,
            line => lines.push(line.to_owned()),
        }
    }
    let headers: HashMap<String, String> = lines[1..]
        .iter()
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    let len: usize = headers
        .get("content-length")
        .map_or(0, |len| len.parse().unwrap());
    let mut body = vec![0; len];
    let pause = state.lock().unwrap().pause;
    for piece in body.chunks_mut(256 << 10) {
        stream.read_exact(piece).await?;
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
    }
    let words: Vec<&str> = lines[0].split(' ').collect();
    let (_, name) = words[1].split_once("/bucket/repo/").unwrap_or_default();
    Ok(Request {
        method: words[0].to_owned(),
        target: words[1].to_owned(),
        name: name.to_owned(),
        headers,
        body,
    })
}

async fn serve(state: Arc<Mutex<State>>, stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    loop {
        let request = read_request(&mut stream, &state).await?;
        let (fault, response) = {
            let mut state = state.lock().unwrap();
            state
                .log
                .push(format!("{} {}", request.method, request.target));
            let fault = state.injector.as_mut().and_then(|inject| inject(&request));
            let response = match fault {
                Some(Fault::Reset | Fault::Hang) => response(500, ""),
                Some(Fault::Status(status, code)) => error(status, code, "Injected"),
                _ => state.answer(&request),
            };
            (fault, response)
        };
        let Response {
            status,
            headers,
            body,
        } = response;
        let len = body.len();
        let head = format!("HTTP/1.1 {status} Mock\r\n{headers}Content-Length: {len}\r\n\r\n");
        match fault {
            Some(Fault::Reset | Fault::ResetAfter) => {
                let linger = Some(Duration::ZERO);
                return Ok(rustix::net::sockopt::set_socket_linger(
                    stream.get_ref(),
                    linger,
                )?);
            }
            Some(Fault::Hang) => return stream.read_u8().await.map(drop),
            Some(Fault::Truncate) => {
                let bytes = [head.as_bytes(), &body[..len / 2]].concat();
                return stream.write_all(&bytes).await;
            }
            _ if request.method == "HEAD" => stream.write_all(head.as_bytes()).await?,
            _ => {
                stream
                    .write_all(&[head.as_bytes(), &body[..]].concat())
                    .await?
            }
        }
    }
}
