//! Avro container files, read and rewritten without loss.
//!
//! Iceberg needs attributes of the schema that a codec would drop, so the header is kept as it is. Records pass through
//! the codec under a *wire schema*: the same encoding without logical types or maps, and with fields named by their ids.

use std::collections::HashMap;
use std::io::{Read, Write};

use apache_avro::Schema;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::types::Value;
use apache_avro::writer::datum::GenericDatumWriter;
use serde_json::{Value as Json, json};

use super::Parsed;

pub(super) const MAGIC: &[u8] = b"Obj\x01";
const SYNC_BYTES: usize = 16;
const CODEC: &[u8] = b"avro.codec";
const SCHEMA: &[u8] = b"avro.schema";
const MAX_SCHEMA_BYTES: usize = 1 << 20;
const MAX_TYPES: usize = 10_000;
const MAX_RECORD_BYTES: usize = 16 << 20;
const MAX_BLOCK_BYTES: u64 = 128 << 20;
const MAX_EXPANDED_BYTES: u64 = 512 << 20;
const WRITTEN_BLOCK_BYTES: usize = 1 << 20;
const TRUNCATED: &str = "it is truncated, or no Avro file";

pub(super) struct Container<'a> {
    header: Vec<(&'a [u8], &'a [u8])>,
    schema: Schema,
    sync: &'a [u8],
    blocks: &'a [u8],
}

impl<'a> Container<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Parsed<Container<'a>> {
        apache_avro::util::max_allocation_bytes(MAX_RECORD_BYTES);
        let mut rest = bytes.strip_prefix(MAGIC).ok_or(TRUNCATED)?;

        let mut header = Vec::new();
        while let count @ (..=-1 | 1..) = long(&mut rest)? {
            // A negative count is followed by the size of its block.
            if count < 0 {
                long(&mut rest)?;
            }
            for _ in 0..count.unsigned_abs() {
                header.push((sized(&mut rest)?, sized(&mut rest)?));
                if header.len() > MAX_TYPES {
                    return Err("its header has too many keys".into());
                }
            }
        }

        let schema = header.iter().find(|(key, json)| *key == SCHEMA && json.len() <= MAX_SCHEMA_BYTES);
        let schema =
            serde_json::from_slice(schema.ok_or("it has no Avro schema, or too large a one")?.1).map_err(text)?;
        let schema = Schema::parse(WireSchema::default().of(&schema)?).map_err(text)?;

        let (sync, blocks) = rest.split_at_checked(SYNC_BYTES).ok_or(TRUNCATED)?;
        Ok(Container { header, schema, sync, blocks })
    }

    pub(super) fn for_each(&self, mut visit: impl FnMut(Value) -> Parsed<()>) -> Parsed<()> {
        let reader = GenericDatumReader::builder(&self.schema).build().map_err(text)?;
        let codec = self.header.iter().find(|(key, _)| *key == CODEC).map_or(&b"null"[..], |(_, codec)| codec);
        let mut rest = self.blocks;
        let mut expanded_bytes = 0;

        while !rest.is_empty() {
            let count = long(&mut rest)?;
            let block = decompress(codec, sized(&mut rest)?)?;
            rest = rest.strip_prefix(self.sync).ok_or(TRUNCATED)?;

            expanded_bytes += block.len() as u64;
            if expanded_bytes > MAX_EXPANDED_BYTES {
                return Err(format!("it expands to more than {} MiB", MAX_EXPANDED_BYTES >> 20));
            }
            if !(0..=block.len() as i64).contains(&count) {
                return Err(TRUNCATED.into());
            }

            let mut records = block.as_slice();
            for _ in 0..count {
                visit(reader.read_value(&mut records).map_err(text)?)?;
            }
            if !records.is_empty() {
                return Err("a block has bytes after its records".into());
            }
        }
        Ok(())
    }

    /// The file with each record changed. The same input gives the same bytes.
    pub(super) fn rewrite(&self, mut change: impl FnMut(&mut Value) -> Parsed<()>) -> Parsed<Vec<u8>> {
        let mut header = self.header.clone();
        header.retain(|(key, _)| *key != CODEC);
        header.push((CODEC, b"deflate"));

        let mut out = MAGIC.to_vec();
        put_long(&mut out, header.len());
        for part in header.into_iter().flat_map(<[_; 2]>::from) {
            put_sized(&mut out, part);
        }
        put_long(&mut out, 0);
        out.extend(self.sync);

        let writer = GenericDatumWriter::builder(&self.schema).validate(false).build().map_err(text)?;
        let mut block = Vec::new();
        let mut count = 0;
        self.for_each(|mut record| {
            if block.len() >= WRITTEN_BLOCK_BYTES {
                self.put_block(&mut out, std::mem::take(&mut count), &std::mem::take(&mut block))?;
            }
            change(&mut record)?;
            count += 1;
            writer.write_value_ref(&mut block, &record).map(drop).map_err(text)
        })?;

        if count > 0 {
            self.put_block(&mut out, count, &block)?;
        }
        Ok(out)
    }

    fn put_block(&self, out: &mut Vec<u8>, count: usize, records: &[u8]) -> Parsed<()> {
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::new(3));
        encoder.write_all(records).map_err(text)?;

        put_long(out, count);
        put_sized(out, &encoder.finish().map_err(text)?);
        out.extend(self.sync);
        Ok(())
    }
}

/// The field with an Iceberg id; `None` if it is missing or null.
pub(super) fn field(record: &mut Value, id: i32) -> Option<&mut Value> {
    let Value::Record(fields) = record else { return None };
    let has_id = |name: &str| name.strip_prefix('f').is_some_and(|digits| digits.parse() == Ok(id));

    let value = match &mut fields.iter_mut().find(|(name, _)| has_id(name))?.1 {
        Value::Union(_, value) => &mut **value,
        value => value,
    };
    if matches!(value, Value::Null) { None } else { Some(value) }
}

pub(super) fn string(record: &mut Value, id: i32) -> Option<&mut String> {
    if let Value::String(text) = field(record, id)? { Some(text) } else { None }
}

pub(super) fn number(record: &mut Value, id: i32) -> Option<i64> {
    match field(record, id)? {
        Value::Int(number) => Some((*number).into()),
        Value::Long(number) => Some(*number),
        _ => None,
    }
}

/// Builds a wire schema. A named type is repeated wherever it is used, so a recursive one is refused as unknown.
#[derive(Default)]
struct WireSchema<'a> {
    named: HashMap<&'a str, &'a Json>,
    types: usize,
    depth: usize,
}

impl<'a> WireSchema<'a> {
    fn of(&mut self, schema: &'a Json) -> Parsed<Json> {
        const MAX_DEPTH: usize = 32;
        self.types += 1;
        self.depth += 1;
        if self.types > MAX_TYPES || self.depth > MAX_DEPTH {
            return Err("its Avro schema is too large or too deep".into());
        }

        let wire = self.convert(schema, format!("t{}", self.types))?;
        self.depth -= 1;
        if let Some(name) = schema["name"].as_str() {
            self.named.insert(unqualified(name), schema);
        }
        Ok(wire)
    }

    fn convert(&mut self, schema: &'a Json, name: String) -> Parsed<Json> {
        if let Json::Array(variants) = schema {
            return variants.iter().map(|variant| self.of(variant)).collect();
        }

        Ok(match schema.as_str().or(schema["type"].as_str()).ok_or("its Avro schema has a type without a name")? {
            plain @ ("null" | "boolean" | "int" | "long" | "float" | "double" | "bytes" | "string") => json!(plain),
            "enum" => json!("int"),
            "fixed" => json!({ "type": "fixed", "name": name, "size": schema["size"] }),
            "array" => json!({ "type": "array", "items": self.of(&schema["items"])? }),
            "map" => {
                let pair =
                    json!([{ "name": "k", "type": "string" }, { "name": "v", "type": self.of(&schema["values"])? }]);
                json!({ "type": "array", "items": { "type": "record", "name": name, "fields": pair } })
            }
            "record" => {
                let mut fields = Vec::new();
                for field in schema["fields"].as_array().ok_or("its Avro schema has a record without fields")? {
                    let name = field["field-id"].as_u64().map_or(format!("n{}", fields.len()), |id| format!("f{id}"));
                    fields.push(json!({ "name": name, "type": self.of(&field["type"])? }));
                }
                json!({ "type": "record", "name": name, "fields": fields })
            }
            other => match self.named.get(unqualified(other)) {
                Some(named) => self.of(named)?,
                None => return Err(format!("its Avro schema has the unknown type {other:?}")),
            },
        })
    }
}

fn unqualified(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}

fn decompress(codec: &[u8], block: &[u8]) -> Parsed<Vec<u8>> {
    let too_large = || format!("a block expands to more than {} MiB", MAX_BLOCK_BYTES >> 20);
    let reader: Box<dyn Read> = match codec {
        b"null" => Box::new(block),
        b"deflate" => Box::new(flate2::bufread::DeflateDecoder::new(block)),
        b"zstandard" => Box::new(zstd::Decoder::with_buffer(block).map_err(text)?),
        b"snappy" => {
            let (data, sum) = block.split_last_chunk().ok_or(TRUNCATED)?;
            if snap::raw::decompress_len(data).map_err(text)? as u64 > MAX_BLOCK_BYTES {
                return Err(too_large());
            }
            let records = snap::raw::Decoder::new().decompress_vec(data).map_err(text)?;
            let is_intact = crc32fast::hash(&records) == u32::from_be_bytes(*sum);
            return if is_intact { Ok(records) } else { Err("a block has a wrong checksum".into()) };
        }
        other => return Err(format!("Weft does not support the Avro codec {}", String::from_utf8_lossy(other))),
    };

    let mut records = Vec::new();
    let len = reader.take(MAX_BLOCK_BYTES + 1).read_to_end(&mut records).map_err(text)?;
    if len as u64 > MAX_BLOCK_BYTES { Err(too_large()) } else { Ok(records) }
}

/// A zigzag varint.
fn long(rest: &mut &[u8]) -> Parsed<i64> {
    let mut zigzag = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *rest.split_off_first().ok_or(TRUNCATED)?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
        }
    }
    Err(TRUNCATED.into())
}

fn sized<'a>(rest: &mut &'a [u8]) -> Parsed<&'a [u8]> {
    let len = usize::try_from(long(rest)?).map_err(|_| TRUNCATED)?;
    Ok(rest.split_off(..len).ok_or(TRUNCATED)?)
}

fn put_long(out: &mut Vec<u8>, number: usize) {
    let mut zigzag = number << 1;
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    put_long(out, bytes.len());
    out.extend(bytes);
}

pub(super) fn text(error: impl ToString) -> String {
    error.to_string()
}
