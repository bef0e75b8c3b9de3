use std::path::Path;

use crate::StoreUrl;

#[test]
fn urls_have_one_canonical_text() {
    for (text, canonical) in [
        ("/srv/volumes/", "file:///srv/volumes"),
        ("file:///srv//volumes/.", "file:///srv/volumes"),
        ("/srv/a b%#?", "file:///srv/a%20b%25%23%3F"),
        ("s3://bucket/", "s3://bucket"),
        ("s3://bucket/a/b/?region=eu-west-1", "s3://bucket/a/b?region=eu-west-1"),
        ("s3://b?region=r&endpoint=http://127.0.0.1:9000/", "s3://b?endpoint=http://127.0.0.1:9000&region=r"),
        ("s3://b/p?endpoint=https%3A%2F%2F[::1]:443", "s3://b/p?endpoint=https://[::1]"),
        ("gs://bucket/prefix", "gs://bucket/prefix"),
        ("az://container", "az://container"),
    ] {
        let url: StoreUrl = text.parse().unwrap();
        assert_eq!(url.to_string(), canonical);
        assert_eq!(canonical.parse(), Ok(url));
    }
    let url: StoreUrl = "file:///srv/a%20b".parse().unwrap();
    assert_eq!(url.as_directory(), Some(Path::new("/srv/a b")));
}

#[test]
fn invalid_urls_are_explained_without_their_secrets() {
    for (text, expected) in [
        ("", "use an absolute path"),
        ("volumes", "use an absolute path"),
        ("file:volumes", "use an absolute path"),
        ("file://volumes/a", "three slashes"),
        ("/", "root directory"),
        ("/srv/../etc", "`..`"),
        ("/srv/a\nb", "control characters"),
        ("ftp://host/a", "unknown scheme ftp"),
        ("s3:///prefix", "bucket name"),
        ("s3://host:9000/bucket", "no port"),
        ("s3://bucket/a//b", "prefix"),
        ("s3://bucket/a#b", "`#`"),
        ("s3://key:hunter2@bucket", "credentials"),
        ("s3://key:hunter2/x@bucket", "use an absolute path"),
        ("s3://bucket?endpoint=http://key:hunter2@host", "credentials"),
        ("s3://bucket?secret_access_key=hunter2", "unknown option \"secret_access_key\""),
        ("s3://bucket?endpoint=host:9000", "endpoint must be"),
        ("s3://bucket?endpoint=http://host/bucket", "endpoint must be"),
        ("s3://bucket?region=", "region must be"),
        ("s3://bucket?region=a&region=b", "twice"),
        ("az://container?sig=hunter2", "no options"),
        ("file:///srv?region=a", "no options"),
    ] {
        let error = text.parse::<StoreUrl>().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
    }
}
