//! Loads on etcd's API, through the `etcd-client` crate.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use etcd_client::{
    CompactionOptions, DeleteOptions, GetOptions, KvClient, LeaseClient, PutOptions, Txn, TxnOp,
};
use serde_json::Value;

use crate::{
    Result, Spec,
    load::{Step, Tally},
    scatter,
};

pub(crate) struct Client {
    spec: &'static Spec,
    kv: KvClient,
    leases: LeaseClient,
    value: String,
}

impl Client {
    pub(crate) async fn connect(spec: &'static Spec, index: u64) -> Result<Self> {
        let mut client = etcd_client::Client::connect([spec.endpoint(index)?], None).await?;
        // The crate connects at the first request.
        client.get("absent", Some(GetOptions::new().with_serializable())).await?;
        let kv = client.kv_client().max_decoding_message_size(usize::MAX);
        Ok(Self { spec, kv, leases: client.lease_client(), value: spec.payload() })
    }

    /// With the default prefix, a key has 14 bytes.
    fn key(&self, n: u64) -> String {
        format!("{}{n:010}", self.spec.0["prefix"].as_str().unwrap_or("key/"))
    }

    /// Writes batch `n` of the keys from `first` to `keys` in one transaction. With `expire_at` (Unix time), each
    /// key gets its own lease, which ends within a second after that time.
    async fn fill(&mut self, n: u64, keys: u64) -> Result<u64> {
        let batch = self.spec.number("batch", 128);
        let first = self.spec.number("first", 0) + n * batch;
        let mut puts = Vec::new();
        for index in first..keys.min(first + batch) {
            let mut options = PutOptions::new();
            if let Some(expire_at) = self.spec.0["expire_at"].as_i64() {
                let ttl = expire_at - SystemTime::UNIX_EPOCH.elapsed()?.as_secs() as i64;
                options = options.with_lease(self.leases.grant(ttl, None).await?.id());
            }
            puts.push(TxnOp::put(self.key(index), self.value.clone(), Some(options)));
        }
        let written = puts.len() as u64;
        self.kv.txn(Txn::new().and_then(puts)).await?;
        Ok(written)
    }

    /// Lists all keys in pages of `limit` (0 for one page), at the revision of the first page.
    async fn list(&mut self, keys: u64) -> Result<u64> {
        let limit = self.spec.number("limit", 0) as i64;
        let (mut from, mut revision, mut listed) = (self.key(0).into_bytes(), 0, 0);
        loop {
            let options =
                GetOptions::new().with_range(self.key(keys)).with_limit(limit).with_revision(revision);
            let page = self.kv.get(from, Some(options)).await?;
            listed += page.kvs().len() as u64;
            if revision == 0 {
                revision = page.header().ok_or("no header")?.revision();
            }
            match page.kvs().last() {
                Some(last) if page.more() => from = [last.key(), b"\0"].concat(),
                _ => return expect(listed, keys),
            }
        }
    }
}

fn expect(found: u64, expected: u64) -> Result<u64> {
    if found == expected { Ok(1) } else { Err(format!("found {found} keys, expected {expected}").into()) }
}

impl Step for Client {
    async fn step(&mut self, n: u64) -> Result<u64> {
        let keys = self.spec.number("keys", 1);
        let any = self.key(scatter(n) % keys);
        match self.spec.op() {
            "put" => self.kv.put(any, self.value.clone(), None).await.map(|_| Ok(1))?,
            "insert" => self.kv.put(self.key(n), self.value.clone(), None).await.map(|_| Ok(1))?,
            "get" => expect(self.kv.get(any, None).await?.kvs().len() as u64, 1),
            "probe" if scatter(n).is_multiple_of(2) => self.kv.put(any, "x", None).await.map(|_| Ok(1))?,
            "probe" => self.kv.get(any, None).await.map(|_| Ok(1))?,
            "fill" => self.fill(n, keys).await,
            "list" => self.list(keys).await,
            op @ ("page" | "count") => {
                let options = GetOptions::new().with_range(self.key(keys));
                let options = if op == "page" { options.with_limit(10) } else { options.with_count_only() };
                expect(self.kv.get(self.key(0), Some(options)).await?.count() as u64, keys)
            }
            "delete" => {
                let options = DeleteOptions::new().with_range(self.key(keys));
                expect(self.kv.delete(self.key(0), Some(options)).await?.deleted() as u64, keys)
            }
            "compact" => {
                let revision = self.kv.get(any, None).await?.header().ok_or("no header")?.revision();
                self.kv.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
                Ok(1)
            }
            op => Err(format!("unknown op {op:?}").into()),
        }
    }
}

/// Changes one key `total` times, 20 times a second, and measures the time from each put's start to each watcher.
/// The `watchers` are spread over `streams` streams on `clients` connections.
pub(crate) async fn watch(spec: &Spec) -> Result<Value> {
    let (streams, changes) = (spec.number("streams", 1), spec.number("total", 1));
    let per_stream = spec.number("watchers", 1) / streams;
    let mut clients = Vec::new();
    for index in 0..spec.number("clients", 1) {
        clients.push(etcd_client::Client::connect([spec.endpoint(index)?], None).await?);
    }
    let began = Instant::now();
    let tally = Rc::new(RefCell::new(Tally::default()));
    let mut tasks = Vec::new();
    for mut client in clients.iter().cycle().take(streams as usize).cloned() {
        let mut stream = client.watch("watched", None).await?;
        for _ in 1..per_stream {
            stream.watch("watched", None).await?;
        }
        for _ in 0..per_stream {
            stream.message().await?.filter(|reply| reply.created()).ok_or("a watch was not created")?;
        }
        let tally = Rc::clone(&tally);
        tasks.push(tokio::task::spawn_local(async move {
            let mut seen = 0;
            while seen < changes * per_stream {
                for event in stream.message().await?.ok_or("a watch ended")?.events() {
                    let sent = event.kv().ok_or("an event without a key")?.value_str()?.parse()?;
                    let mut tally = tally.borrow_mut();
                    tally.latencies.push(began.elapsed() - Duration::from_micros(sent));
                    tally.done += 1;
                    seen += 1;
                }
            }
            // Closing the stream now would delay the last change on the others.
            Result::Ok(stream)
        }));
    }
    println!("ready");
    let mut writer = etcd_client::Client::connect([spec.endpoint(0)?], None).await?;
    writer.get("watched", None).await?;
    for _ in 0..changes {
        tokio::time::sleep(Duration::from_millis(50)).await;
        writer.put("watched", format!("{:0100}", began.elapsed().as_micros()), None).await?;
    }
    let mut finished = Vec::new();
    for task in tasks {
        finished.push(task.await??);
    }
    Ok(tally.take().summary(began.elapsed()))
}
