//! Clients that repeat one operation from many callers at once.

use anyhow::Result;
use bytes::Bytes;
use quarry_client::{Client, ClientFile, Options, Piece, PublishOptions, Source};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::wire::meta::Caller;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const LISTED_FILES: usize = 500;
const SMALL_LEN: usize = 16 << 10;
const LARGE_LEN: usize = 8 << 20;

/// The files of each size that readers choose from.
const READ_FILES: u64 = 12;

static FRAME: [u8; 1 << 20] = [7; 1 << 20];

/// Numbers the operations of this process, for their file names.
static NEXT: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Create,
    Mkdir,
    Stat,
    List,
    SmallWrite,
    SmallRead,
    LargeWrite,
    LargeRead,
}

/// Contents of this many bytes, which take no memory.
struct Filler(usize);

impl Source for Filler {
    async fn next(&mut self) -> quarry_common::Result<Option<Piece>> {
        let len = self.0.min(FRAME.len());
        self.0 -= len;
        Ok((len > 0).then(|| Piece::Data(Bytes::from_static(&FRAME[..len]))))
    }
}

async fn put(client: &Client, name: String, len: usize) -> Result<()> {
    let options = PublishOptions::default();
    let publish = client.publish_at(InodeId::ROOT, name.as_bytes(), Filler(len), &options);
    Box::pin(publish).await?;
    Ok(())
}

async fn get(client: &Client, path: String) -> Result<()> {
    Box::pin(client.read_to(path.as_bytes(), &mut tokio::io::sink(), None, None)).await?;
    Ok(())
}

impl Operation {
    async fn run(self, client: &Client) -> Result<()> {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("new-{number}");
        match self {
            Operation::Create => put(client, name, 0).await,
            Operation::Mkdir => Ok(client
                .mkdir(format!("/{name}").as_bytes(), 0o755)
                .await
                .map(drop)?),
            Operation::Stat => Ok(client.stat(b"/home").await.map(drop)?),
            Operation::SmallWrite => put(client, name, SMALL_LEN).await,
            Operation::LargeWrite => put(client, name, LARGE_LEN).await,
            Operation::SmallRead => get(client, format!("/small-{}", number % READ_FILES)).await,
            Operation::LargeRead => get(client, format!("/large-{}", number % READ_FILES)).await,
            Operation::List => {
                let mut dir = client.open_dir(b"/listed", true).await?;
                while dir.next().await?.is_some() {}
                Ok(())
            }
        }
    }
}

/// Clients on threads of their own, so that they do not queue behind another crowd in this process.
pub struct Crowd {
    clients: Vec<Client>,
    runtime: Runtime,
}

/// The callers of a crowd at work.
pub struct Running<'a> {
    crowd: &'a Crowd,
    tally: Arc<Tally>,
    callers: JoinSet<()>,
    began_at: Instant,
}

#[derive(Default)]
struct Tally {
    stops: AtomicBool,
    done: AtomicU64,
    errors: Mutex<Vec<String>>,
}

/// The results of a crowd, from its start until its last operation ended.
#[derive(Debug)]
pub struct Outcome {
    pub done: u64,
    pub errors: Vec<String>,
    pub took: Duration,
}

impl Outcome {
    /// Successful operations per second.
    pub fn rate(&self) -> f64 {
        self.done as f64 / self.took.as_secs_f64()
    }
}

impl Crowd {
    pub fn connect(file: &ClientFile, clients: usize) -> Result<Crowd> {
        let runtime = Runtime::new()?;
        let options = Options {
            same_host_reads: false,
            access_times: false,
            ..Options::default()
        };
        let connect = |_| runtime.block_on(Client::connect_with(file.clone(), options.clone()));
        let clients = (0..clients).map(connect).collect::<Result<_, _>>()?;
        Ok(Crowd { clients, runtime })
    }

    /// A user behind this crowd's first client, as behind a gateway.
    pub fn acting_as(&self, uid: u32) -> Result<Crowd> {
        let caller = Caller {
            uid: Uid(uid),
            gids: vec![Gid(uid)],
            superuser: false,
            opened: Vec::new(),
        };
        Ok(Crowd {
            clients: vec![self.clients[0].act_as(caller)],
            runtime: Runtime::new()?,
        })
    }

    /// Creates the files that `operation` reads.
    pub fn prepare(&self, operation: Operation) -> Result<()> {
        let client = &self.clients[0];
        let files = async |prefix: &str, len| {
            for number in 0..READ_FILES {
                put(client, format!("{prefix}-{number}"), len).await?;
            }
            anyhow::Ok(())
        };
        self.runtime.block_on(async {
            match operation {
                Operation::SmallRead => files("small", SMALL_LEN).await,
                Operation::LargeRead => files("large", LARGE_LEN).await,
                Operation::List => {
                    client.mkdir(b"/listed", 0o755).await?;
                    let mut creates = JoinSet::new();
                    for number in 0..LISTED_FILES {
                        let (client, path) = (client.clone(), format!("/listed/{number}"));
                        creates.spawn(
                            async move { client.create(path.as_bytes(), 0o644, false).await },
                        );
                    }
                    for created in creates.join_all().await {
                        created?;
                    }
                    Ok(())
                }
                _ => Ok(()),
            }
        })
    }

    /// Starts this many callers on each of the first `clients` clients.
    pub fn start(&self, operation: Operation, clients: usize, callers: usize) -> Running<'_> {
        let mut running = Running {
            crowd: self,
            tally: Arc::default(),
            callers: JoinSet::new(),
            began_at: Instant::now(),
        };
        for client in self.clients[..clients]
            .iter()
            .cycle()
            .take(clients * callers)
        {
            let (client, tally) = (client.clone(), Arc::clone(&running.tally));
            let caller = async move {
                while !tally.stops.load(Ordering::Relaxed) {
                    match Box::pin(operation.run(&client)).await {
                        Ok(()) => tally.done.fetch_add(1, Ordering::Relaxed),
                        Err(error) => return tally.errors.lock().unwrap().push(error.to_string()),
                    };
                }
            };
            running.callers.spawn_on(caller, self.runtime.handle());
        }
        running
    }

    /// Does `count` operations one after the other.
    pub fn repeat(&self, operation: Operation, count: u64) -> Result<()> {
        let run = |_| {
            self.runtime
                .block_on(Box::pin(operation.run(&self.clients[0])))
        };
        (0..count).try_for_each(run)
    }
}

impl Running<'_> {
    /// The successful operations so far.
    pub fn done(&self) -> u64 {
        self.tally.done.load(Ordering::Relaxed)
    }

    /// Starts no further operation.
    pub fn stop(&self) {
        self.tally.stops.store(true, Ordering::Relaxed);
    }

    /// Starts no operation after `duration` from the start, and waits for the running ones.
    pub fn finish_after(self, duration: Duration) -> Outcome {
        std::thread::sleep(duration.saturating_sub(self.began_at.elapsed()));
        self.stop();
        self.crowd.runtime.block_on(self.callers.join_all());
        Outcome {
            done: self.tally.done.load(Ordering::Relaxed),
            errors: std::mem::take(&mut self.tally.errors.lock().unwrap()),
            took: self.began_at.elapsed(),
        }
    }
}
