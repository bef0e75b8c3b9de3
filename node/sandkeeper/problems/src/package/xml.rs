//! An XML document as a tree of bounded depth. Entities other than the predefined ones are not expanded.

use anyhow::{Context as _, Result, bail, ensure};
use quick_xml::events::Event;
use quick_xml::{Reader, XmlVersion};

const MAX_DEPTH: usize = 32;

#[derive(Default)]
pub struct Element {
    pub name: String,
    attributes: Vec<(String, String)>,
    pub children: Vec<Element>,
    pub text: String,
}

impl Element {
    /// Returns the root.
    pub fn parse(text: &str) -> Result<Self> {
        let mut reader = Reader::from_str(text);
        reader.config_mut().expand_empty_elements = true;
        Self::default()
            .read(&mut reader, 0)
            .and_then(|mut all| all.children.pop().context("it has no element"))
            .with_context(|| {
                let before = text.bytes().take(reader.buffer_position() as usize);
                format!("line {}", before.filter(|byte| *byte == b'\n').count() + 1)
            })
    }

    fn read(mut self, reader: &mut Reader<&[u8]>, depth: usize) -> Result<Self> {
        ensure!(depth <= MAX_DEPTH, "the elements exceed the limit of {MAX_DEPTH} levels");
        loop {
            match reader.read_event()? {
                Event::Start(tag) => {
                    let mut child = Self { name: tag.name().0.to_owned(), ..Self::default() };
                    for attribute in tag.attributes() {
                        let attribute = attribute?;
                        let value = attribute.normalized_value(XmlVersion::Implicit1_0)?;
                        child.attributes.push((attribute.key.0.to_owned(), value.into_owned()));
                    }
                    self.children.push(child.read(reader, depth + 1)?);
                }
                Event::Text(part) => self.text += &part,
                Event::CData(part) => self.text += &part,
                Event::GeneralRef(name) => {
                    self.text += &quick_xml::escape::unescape(&format!("&{};", &*name))?
                }
                Event::Eof if depth > 0 => bail!("<{}> is not closed", self.name),
                Event::End(_) | Event::Eof => return Ok(self),
                _ => {}
            }
        }
    }

    /// The value of an attribute, which is empty if it is missing.
    pub fn get(&self, name: &str) -> &str {
        self.attributes.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// The descendants at a path such as `tests/test`.
    pub fn all(&self, path: &str) -> Vec<&Self> {
        path.split('/').fold(vec![self], |parents, name| {
            parents
                .into_iter()
                .flat_map(|parent| &parent.children)
                .filter(|child| child.name == name)
                .collect()
        })
    }

    pub fn one(&self, name: &str) -> Result<&Self> {
        self.all(name).pop().with_context(|| format!("<{}> has no <{name}>", self.name))
    }

    /// Its text as a positive integer.
    pub fn count(&self) -> Result<u64> {
        let number = self.text.trim().parse().ok().filter(|number| *number > 0);
        number.with_context(|| format!("<{}> must be a whole number above 0", self.name))
    }
}
