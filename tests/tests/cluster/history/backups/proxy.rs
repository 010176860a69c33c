//! An HTTP proxy that injects faults.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// The prefixes of requests.
const METHODS: [&[u8]; 5] = [b"GET ", b"PUT ", b"POST ", b"HEAD ", b"DELETE "];

/// A request is cut off after this many bytes, including its response.
const CUT_AFTER: i64 = 20_000;

/// The fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Requests pass unchanged.
    None,
    /// All requests are delayed.
    Slow,
    /// Every second request loses its connection midway.
    CutOff,
    /// Every second request is answered as temporarily unavailable.
    Unavailable,
    /// All requests are answered as forbidden.
    Forbidden,
}

struct Shared {
    server: SocketAddr,
    fault: Mutex<Fault>,
    requests: AtomicU64,
    broken: AtomicU64,
}

/// A proxy.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

impl Proxy {
    /// Listens until the process ends.
    pub fn new(server: SocketAddr) -> std::io::Result<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            server,
            fault: Mutex::new(Fault::None),
            requests: AtomicU64::new(0),
            broken: AtomicU64::new(0),
        });
        let serving = shared.clone();
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let shared = serving.clone();
                // Failed connections are expected.
                thread::spawn(move || serve(&shared, client).ok());
            }
        });
        Ok(Proxy { address, shared })
    }

    /// The proxy's URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Switches the fault, and returns how many requests the previous one affected.
    pub fn set(&self, fault: Fault) -> u64 {
        *self
            .shared
            .fault
            .lock()
            .expect("no holder of the lock panics") = fault;
        self.shared.broken.swap(0, Ordering::Relaxed)
    }
}

/// Forwards a connection's requests, and its responses in another thread.
fn serve(shared: &Arc<Shared>, mut client: TcpStream) -> std::io::Result<()> {
    let mut server = TcpStream::connect(shared.server)?;
    // Bytes that may still pass in both directions.
    let left = Arc::new(AtomicI64::new(i64::MAX));
    let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
    let (passing, counting) = (left.clone(), shared.clone());
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer)
            && counting.pass(&buffer[..len], &mut to, &passing).is_ok()
        {}
        // It may have ended already.
        to.shutdown(Shutdown::Both).ok();
    });
    let mut buffer = vec![0; 64 << 10];
    loop {
        let len = client.read(&mut buffer)?;
        if len == 0 {
            return server.shutdown(Shutdown::Both);
        }
        if METHODS.iter().any(|method| buffer.starts_with(method)) {
            let is_odd = shared.requests.fetch_add(1, Ordering::Relaxed) % 2 == 1;
            let fault = *shared.fault.lock().expect("no holder of the lock panics");
            let answer = match fault {
                Fault::Unavailable if is_odd => Some("503 Service Unavailable"),
                Fault::Forbidden => Some("403 Forbidden"),
                _ => None,
            };
            if let Some(answer) = answer {
                shared.broken.fetch_add(1, Ordering::Relaxed);
                let rest = "Content-Length: 0\r\nConnection: close\r\n\r\n";
                write!(client, "HTTP/1.1 {answer}\r\n{rest}")?;
                // Drain the request, so that the response arrives.
                return std::io::copy(&mut client, &mut std::io::sink()).map(drop);
            }
            if fault == Fault::Slow {
                shared.broken.fetch_add(1, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(50));
            }
            let is_cut = fault == Fault::CutOff && is_odd;
            left.store(if is_cut { CUT_AFTER } else { i64::MAX }, Ordering::Relaxed);
        }
        shared.pass(&buffer[..len], &mut server, &left)?;
    }
}

impl Shared {
    /// Forwards bytes, or closes the connection when its budget is used up.
    fn pass(&self, bytes: &[u8], to: &mut TcpStream, left: &AtomicI64) -> std::io::Result<()> {
        let before = left.fetch_sub(bytes.len() as i64, Ordering::Relaxed);
        if before > bytes.len() as i64 {
            return to.write_all(bytes);
        }
        self.broken.fetch_add(1, Ordering::Relaxed);
        to.write_all(&bytes[..before.max(0) as usize])?;
        to.shutdown(Shutdown::Both)?;
        Err(std::io::ErrorKind::ConnectionAborted.into())
    }
}
