//! The memory that a large transfer takes. `gateway/python/test_files.py` has the other tests of files.

use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use reqwest::Body;
use sandkeeper_client::Bytes;
use serde_json::json;

use super::harness::{Containers, Reply};

const MIB: usize = 1 << 20;

/// One MiB of the content, which differs by its position and by the upload.
fn block(index: usize, upload: u8) -> Bytes {
    let mut block = [&index.to_le_bytes()[..], &[upload], b"\r\n--"].concat().repeat(MIB / 8);
    block.truncate(MIB);
    block.into()
}

fn peak_memory(pid: u32) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
    format!("{:.1} MiB", line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1024.0)
}

/// `SANDKEEPER_TEST_UPLOAD_MIB` sets another size than 1 GiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_a_large_file_passes_the_gateway_in_bounded_memory() {
    let blocks: usize =
        std::env::var("SANDKEEPER_TEST_UPLOAD_MIB").map_or(1024, |text| text.parse().unwrap());
    let containers = Containers::start().await;
    let (http, pid) = (containers.gateways.http(0), containers.gateways.pid(0));
    let sandbox = http.post("/v2/sandboxes", &json!({"templateID": "base", "timeout": 3600})).await.json(201);
    let request = |method| {
        let request =
            http.without_token().request(method, "/files?path=large").timeout(Duration::from_mins(20));
        let request = request.header("E2b-Sandbox-Id", sandbox["sandboxID"].as_str().unwrap());
        request.header("X-Access-Token", sandbox["envdAccessToken"].as_str().unwrap())
    };
    let report = |what: &str, began: Instant| {
        println!(
            "{what} of {blocks} MiB: {:.1?}, the gateway's peak memory is {}",
            began.elapsed(),
            peak_memory(pid)
        );
    };
    println!("at the start, the gateway's peak memory is {}", peak_memory(pid));
    let part = "--END\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\n";
    let forms = [
        ("multipart/form-data; boundary=END", part, "\r\n--END--\r\n"),
        ("application/octet-stream", "", ""),
    ];
    for (upload, (content_type, head, tail)) in (0..).zip(forms) {
        let began = Instant::now();
        let content = (0..blocks).map(move |index| block(index, upload));
        let chunks = [Bytes::from(head)].into_iter().chain(content).chain([Bytes::from(tail)]);
        let body = Body::wrap_stream(stream::iter(chunks).map(Ok::<_, !>));
        Reply::to(request("POST").header("content-type", content_type).body(body)).await.json(200);
        report(&format!("upload ({content_type})"), began);

        let began = Instant::now();
        let mut response = request("GET").send().await.unwrap().error_for_status().unwrap();
        let (mut unchecked, mut checked) = (Vec::new(), 0);
        while let Some(chunk) = response.chunk().await.unwrap() {
            unchecked.extend_from_slice(&chunk);
            while unchecked.len() >= MIB {
                assert!(unchecked[..MIB] == block(checked, upload), "block {checked} differs");
                unchecked.drain(..MIB);
                checked += 1;
            }
        }
        assert_eq!((checked, unchecked.len()), (blocks, 0));
        report("download", began);
    }
}
