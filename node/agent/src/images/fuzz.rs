//! Fuzzes the documents that a registry sends. containerd unpacks the layers.

use oci_spec::image::ImageConfiguration;
use serde_json::json;

use super::manifest::{Document, chain_ids};
use super::name::ImageName;
use super::platform::{Machine, Search};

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
                (document.labels(), search.visit(document), search.next())
            });
            let configuration = serde_json::from_slice::<ImageConfiguration>(bytes);
            document.is_ok()
                | configuration.map(|configuration| chain_ids(&configuration)).is_ok()
                | ImageName::parse(&String::from_utf8_lossy(bytes)).is_ok()
        }
    );
}
