//! The volume store: objects in memory, behind requests that take time and may fail. The clients' own requests do neither.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use rand::{random_bool, random_range};
use sandkeeper_store::StoreUrl;
use tokio::time::sleep;

use crate::world;

thread_local! {
    static FAULTS: RefCell<Vec<Weak<StoreFault>>> = const { RefCell::new(Vec::new()) };
}

/// Nothing connects to this address.
pub fn url() -> StoreUrl {
    "s3://volumes?endpoint=http://127.0.0.1:1".parse().expect("the URL is valid")
}

/// A fault of the way between some machines and the store. It ends when it is dropped.
pub struct StoreFault {
    machines: Vec<&'static str>,
    /// The share of requests and of responses that are lost.
    loss: f64,
    /// The longest extra time that each of them takes.
    delay: Duration,
    /// Whether it has affected a request.
    pub hit: Cell<bool>,
}

pub fn impair(machines: Vec<&'static str>, loss: f64, delay: Duration) -> Rc<StoreFault> {
    let fault = Rc::new(StoreFault { machines, loss, delay, hit: Cell::new(false) });
    FAULTS.with_borrow_mut(|faults| {
        faults.retain(|fault| fault.strong_count() > 0);
        faults.push(Rc::downgrade(&fault));
    });
    fault
}

/// Carries a request to the store, or a response back.
async fn travel() -> Result<()> {
    if world::current() == world::CLIENTS {
        return Ok(());
    }
    let (delay, is_lost) = FAULTS.with_borrow(|faults| {
        let mut fate = (Duration::from_millis(random_range(0..5)), false);
        let faults = faults.iter().filter_map(Weak::upgrade);
        for fault in faults.filter(|fault| fault.machines.contains(&world::current())) {
            fault.hit.set(true);
            fate = (fate.0 + fault.delay.mul_f64(rand::random()), fate.1 || random_bool(fault.loss));
        }
        fate
    });
    sleep(delay).await;
    let lost = || object_store::Error::Generic { store: "simulated", source: "the connection broke".into() };
    if is_lost { Err(lost()) } else { Ok(()) }
}

/// A request that fails may still have taken effect.
async fn request<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    travel().await?;
    let result = work.await;
    travel().await.and(result)
}

#[derive(Clone, Debug, Default)]
pub struct Objects(Arc<InMemory>);

impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the simulated store")
    }
}

#[tonic::async_trait]
impl ObjectStore for Objects {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        // The product lends a buffer of its pool, which it needs back.
        let copy: Vec<u8> = payload.iter().flat_map(|part| part.iter().copied()).collect();
        request(self.0.put_opts(path, copy.into(), options)).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        request(self.0.put_multipart_opts(path, options)).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        request(self.0.get_opts(path, options)).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let objects = Arc::clone(&self.0);
        let delete = async move {
            let deleted: Vec<_> = request(objects.delete_stream(paths).try_collect()).await?;
            Ok::<_, object_store::Error>(stream::iter(deleted).map(Ok))
        };
        stream::once(delete).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (objects, prefix) = (Arc::clone(&self.0), prefix.cloned());
        let list = async move { request(async { Ok(objects.list(prefix.as_ref())) }).await };
        stream::once(list).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        request(self.0.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        request(self.0.copy_opts(from, to, options)).await
    }
}
