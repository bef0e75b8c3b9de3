//! Fuzzes the documents that a registry sends, and image archives.

use std::os::unix::fs::FileExt as _;

use oci_spec::image::ImageConfiguration;
use serde_json::json;

use super::archive::SavedImages;
use super::manifest::platform::{Machine, Search};
use super::manifest::{Document, chain_ids, digest};
use super::name::ImageName;
use super::progress::Progress;

#[test]
fn fuzz_image_documents() {
    let digest = format!("sha256:{}", "ab".repeat(32));
    let platform = json!({ "os": "linux", "architecture": "amd64", "variant": "v2" });
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let blob = json!({ "mediaType": media_type, "digest": digest, "size": 1_000, "platform": platform });
    let rootfs = json!({ "type": "layers", "diff_ids": [digest, digest] });
    let samples = [
        json!({ "schemaVersion": 2, "manifests": [blob, blob] }).to_string(),
        json!({ "schemaVersion": 2, "config": blob, "layers": [blob] }).to_string(),
        json!({ "os": "linux", "architecture": "amd64", "rootfs": rootfs, "history": [] }).to_string(),
        format!("registry.example:5000/team/app:1.0@{digest}"),
    ];
    test_fuzz::fuzz!(
        "image names, indexes, manifests and configurations",
        samples.map(String::into_bytes),
        |bytes: &[u8]| {
            let document = Document::parse(bytes).map(|document| {
                let mut search = Search::new(Machine::this());
                (document.labels(), search.visit(document), search.next_digest())
            });
            let configuration = serde_json::from_slice::<ImageConfiguration>(bytes);
            document.is_ok()
                | configuration.map(|configuration| chain_ids(&configuration)).is_ok()
                | ImageName::parse(&String::from_utf8_lossy(bytes)).is_ok()
        }
    );
}

#[test]
fn fuzz_image_archives() {
    let config = json!({ "os": "linux", "architecture": "amd64", "rootfs": { "type": "layers", "diff_ids": [digest(b"layer")] } });
    let list = json!([{ "Config": "c.json", "RepoTags": ["a:1"], "Layers": ["l/layer.tar"] }]);
    let mut sample = tar::Builder::new(Vec::new());
    for (path, content) in
        [("manifest.json", list.to_string()), ("c.json", config.to_string()), ("l/layer.tar", "layer".into())]
    {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        sample.append_data(&mut header, path, content.as_bytes()).unwrap();
    }
    test_fuzz::fuzz!("image archives", [sample.into_inner().unwrap()], |bytes: &[u8]| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, test_fuzz::with_tar_checksums(bytes)).unwrap();
        let Ok(saved) = SavedImages::read(file.path(), None, &Progress::default()) else { return false };
        for (stated, blob) in saved.blobs {
            let mut content = vec![0; blob.size as usize];
            blob.file.read_exact_at(&mut content, blob.offset).unwrap();
            assert_eq!(digest(&content), stated);
        }
        true
    });
}
