//! The capacity and the images of a simulated host.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{Capacity, DISK_FORMAT_LABEL, Hypervisor};
use fabric::{Digest, NodeId, Refusal, Stream};
use parking_lot::Mutex;
use smartnode_cluster::{Host, Usage};
use smartnode_data_io::space::DiskSpace;
use smartnode_data_io::stream::Pipe;
use smartnode_image_store::images::config::ImageConfig;
use smartnode_image_store::images::service::{ImageDetails, Images, ReadyImage, SizeCheck};
use smartnode_image_store::images::{PackedImage, UploadedFile};

use crate::actor::Boot;
use crate::disk::HostDisk;
use crate::software::{architectures, projects};

/// A host of fixed size that is never busy, but whose disk can become full.
#[derive(Debug)]
pub(super) struct IdleHost {
    disk: HostDisk,
    architecture: Option<&'static str>,
}

impl IdleHost {
    pub(super) fn new(boot: &Boot, is_mixed: bool) -> Self {
        IdleHost { disk: boot.disk.clone(), architecture: is_mixed.then(|| architectures::of_host(boot)) }
    }
}

impl Host for IdleHost {
    fn architecture(&self) -> Option<String> {
        self.architecture.map(str::to_owned)
    }
    fn total(&self) -> Capacity {
        Capacity { cpu_millis: 8_000, memory_bytes: 16 << 30, disk_bytes: 1 << 40 }
    }
    fn usage(&self) -> Usage {
        Usage { memory_available_bytes: 8 << 30, load_millis: 100 }
    }
    fn disk(&self) -> Option<DiskSpace> {
        let (total_bytes, free_bytes) = self.disk.space();
        Some(DiskSpace { total_bytes, free_bytes })
    }
    fn hypervisor(&self) -> Poll<Option<Hypervisor>> {
        Poll::Ready(Some(Hypervisor::default()))
    }
}

/// The images that any host has fetched.
pub(super) type SharedImages = Arc<Mutex<BTreeSet<Digest>>>;

/// A fake image store in which every image exists and can also serve as a VM disk.
#[derive(Debug)]
pub(super) struct FakeImages {
    /// The images that the store lists. Most runs list none.
    pub listed: Option<SharedImages>,
}

#[async_trait]
impl Images for FakeImages {
    async fn fetch(&self, digest: Digest, _: Vec<NodeId>) -> Result<ReadyImage, Refusal> {
        if let Some(listed) = &self.listed {
            listed.lock().insert(digest);
        }
        let (command, env, workdir) = (vec!["simulated".to_owned()], Vec::new(), String::new());
        let config = ImageConfig { labels: [(DISK_FORMAT_LABEL.into(), "raw".into())].into(), ..Default::default() };
        Ok(ReadyImage { rootfs: PathBuf::from("simulated"), command, env, workdir, config })
    }
    async fn pack(&self, _: Vec<String>, _: bool) -> Result<PackedImage, Refusal> {
        Err(Refusal::internal("simulated hosts have no files to pack"))
    }
    async fn pack_own_binary(&self, _: Vec<PathBuf>) -> Result<PackedImage, Refusal> {
        Ok(PackedImage { digest: Digest::of(b"monitor"), size_bytes: 1, manifest: Default::default(), skipped: 0 })
    }
    async fn pack_uploads(&self, _: Vec<UploadedFile>, _: bool) -> Result<PackedImage, Refusal> {
        self.pack_own_binary(Vec::new()).await
    }
    async fn pull(
        &self,
        _: &fabric::model::Name,
        request: smartnode_image_store::images::service::PullRequest,
        _: smartnode_image_store::images::service::ProgressFn,
    ) -> Result<ImageDetails, Refusal> {
        match request.platform.filter(|_| architectures::has_image(request.reference.repository())) {
            Some(platform) => architectures::pull(request.reference.repository(), &platform.architecture),
            None => Ok(projects::pulled_image(request.reference.to_string())),
        }
    }
    async fn layer_sizes(&self, _: Digest) -> Result<Vec<u64>, Refusal> {
        Ok(vec![1, 1])
    }
    async fn inspect(&self, digest: Digest) -> Result<ImageDetails, Refusal> {
        let plain = ImageDetails { digest, size_bytes: 1, entries: 1, config: ImageConfig::default(), origin: None };
        Ok(architectures::inspect(digest).unwrap_or(plain))
    }
    fn local_images(&self) -> Vec<Digest> {
        self.listed.iter().flat_map(|listed| listed.lock().clone()).collect()
    }
    async fn collect_garbage(&self, _: BTreeSet<Digest>, _: Duration) -> Result<Option<Digest>, Refusal> {
        Ok(None)
    }
    async fn send_to_site(&self, _: Digest, _: &mut Pipe) -> Result<(), Refusal> {
        Ok(())
    }
    async fn receive_from_site(
        &self,
        _: (Digest, Vec<Digest>),
        admit: SizeCheck<'_>,
        _: &mut Pipe,
    ) -> Result<(), Refusal> {
        admit(1)
    }
    async fn serve(&self, stream: Stream, _: BTreeSet<Digest>) {
        drop(stream);
    }
}
