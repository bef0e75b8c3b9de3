//! Reads the attributes of a request from its query and its body, which is a JSON object or a form of either kind.

use axum::extract::{DefaultBodyLimit, FromRequest as _, Multipart, Request};
use axum::http::header::CONTENT_TYPE;
use sandkeeper_async::try_blocking;
use serde_json::{Map, Value};

use super::call::Call;
use super::error::Error;
use crate::admission::Admission;
use crate::request::auth::header;
use crate::request::extract::{count_values, parse_json, read_body_within};

pub(super) const MAX_BYTES: usize = 16 << 20;
/// A parsed value takes many times the memory of its text.
const MAX_VALUES: usize = 2048;
const BYTES_PER_VALUE: usize = 256;

type Fields = Vec<(String, String)>;

/// Returns the attributes, and gives `call` the parameters among them. The query takes precedence.
pub(super) async fn read(call: &mut Call, request: Request) -> Result<Map<String, Value>, Error> {
    let admission = Admission::from_extensions(request.extensions());
    let content_type = header(request.headers(), "content-type").unwrap_or_default().to_owned();
    let query = nest(split_form(request.uri().query().unwrap_or_default().as_bytes()))?;
    let advice = "split the batch, or send large tests as blobs to /sandbox/reserve";
    let bytes = read_body_within(request, MAX_BYTES, advice).await?;
    admission.hold(bytes.len())?;
    // `curl -d` labels JSON as a form.
    let is_labelled = |kind| content_type.starts_with(kind) && !bytes.trim_ascii_start().starts_with(b"{");
    let is_form = is_labelled("application/x-www-form-urlencoded") || (bytes.is_empty() && !query.is_empty());
    let mut given = if is_labelled("multipart/form-data") {
        nest(split_multipart(&content_type, bytes).await?)?
    } else {
        let parse = move || {
            let values =
                if is_form { bytes.split(|byte| *byte == b'&').count() } else { count_values(&bytes) };
            check_count(values)?;
            admission.hold(values * BYTES_PER_VALUE)?;
            if is_form { nest(split_form(&bytes)) } else { Ok(parse_json(&bytes)?) }
        };
        try_blocking(parse).await??
    };
    call.take_parameters(&mut given);
    given.extend(query);
    Ok(given)
}

fn check_count(values: usize) -> Result<(), Error> {
    if values > MAX_VALUES {
        return Err(Error::bad_request(format!("the request body has more than {MAX_VALUES} values")));
    }
    Ok(())
}

fn split_form(form: &[u8]) -> Fields {
    url::form_urlencoded::parse(form).into_owned().take(MAX_VALUES + 1).collect()
}

async fn split_multipart(content_type: &str, bytes: Vec<u8>) -> Result<Fields, Error> {
    fn invalid(error: impl std::fmt::Display) -> Error {
        Error::bad_request(format!("the request body is not a multipart form with UTF-8 text: {error}"))
    }
    let mut request =
        Request::builder().header(CONTENT_TYPE, content_type).body(bytes.into()).map_err(invalid)?;
    DefaultBodyLimit::disable().apply(&mut request);
    let mut form = Multipart::from_request(request, &()).await.map_err(invalid)?;
    let mut fields = Fields::new();
    while let Some(field) = form.next_field().await.map_err(invalid)? {
        let name = field.name().unwrap_or_default().to_owned();
        let content = field.bytes().await.map_err(invalid)?;
        fields.push((name, String::from_utf8(content.into()).map_err(invalid)?));
        check_count(fields.len())?;
    }
    Ok(fields)
}

/// A form has a batch as `submissions[][NAME]` or `submissions[INDEX][NAME]`. Another index, or a repeated name, begins the
/// next submission.
fn nest(fields: Fields) -> Result<Map<String, Value>, Error> {
    check_count(fields.len())?;
    let mut given = Map::new();
    let mut batch = Vec::<(String, Map<String, Value>)>::new();
    for (key, value) in fields {
        let nested =
            key.strip_prefix("submissions[").and_then(|rest| rest.strip_suffix(']')?.split_once("]["));
        match (nested, batch.last_mut()) {
            (None, _) => {
                given.insert(key, value.into());
            }
            (Some((index, name)), Some((last, open))) if index == last && !open.contains_key(name) => {
                open.insert(name.to_owned(), value.into());
            }
            (Some((index, name)), _) => {
                batch.push((index.to_owned(), Map::from_iter([(name.into(), value.into())])))
            }
        }
    }
    if !batch.is_empty() {
        given.insert("submissions".to_owned(), batch.into_iter().map(|(_, submission)| submission).collect());
    }
    Ok(given)
}
