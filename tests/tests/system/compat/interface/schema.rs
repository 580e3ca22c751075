//! Lists the RPCs, fields and enum values of the gRPC schema, from the descriptors that nodes serve by reflection.
//!
//! The field numbers in this file are those of protobuf's `descriptor.proto`.

use std::collections::BTreeSet;

/// By `FieldDescriptorProto.Type`, which begins at 1.
const TYPES: &str = "double float int64 uint64 int32 fixed64 fixed32 bool string group message bytes uint32 enum \
    sfixed32 sfixed64 sint32 sint64";
const LABEL_REPEATED: usize = 3;

/// An encoded message. Descriptors have only varints and length-delimited fields.
#[derive(Clone, Copy)]
struct Message(&'static [u8]);

enum Field {
    Varint(usize),
    Bytes(&'static [u8]),
}

pub(super) fn survey_schema() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for file in Message(weft_proto::DESCRIPTORS).messages(1) {
        let package = file.text(2);
        file.messages(4).for_each(|message| survey_message(package, message, &mut found));
        file.messages(5).for_each(|values| survey_enum(package, values, &mut found));
        file.messages(6).for_each(|service| survey_service(package, service, &mut found));
    }
    found
}

fn survey_service(package: &str, service: Message, found: &mut BTreeSet<String>) {
    for method in service.messages(2) {
        let side = |name, streams| {
            let stream = if method.number(streams) == Some(1) { "stream " } else { "" };
            format!("{stream}{}", method.text(name))
        };
        found.insert(format!("rpc {package}.{}/{}: {} -> {}", service.text(1), method.text(1), side(2, 5), side(3, 6)));
    }
}

fn survey_message(scope: &str, message: Message, found: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.text(1));
    message.messages(3).for_each(|nested| survey_message(&name, nested, found));
    message.messages(4).for_each(|values| survey_enum(&name, values, found));

    let oneofs: Vec<Message> = message.messages(8).collect();
    for field in message.messages(2) {
        let label = match field.number(9) {
            Some(_) if field.number(17) == Some(1) => "optional ".into(),
            Some(index) => format!("oneof {} ", oneofs[index].text(1)),
            None if field.number(4) == Some(LABEL_REPEATED) => "repeated ".into(),
            None => String::new(),
        };
        let kind = match field.text(6) {
            "" => TYPES.split(' ').nth(field.number(5).unwrap() - 1).unwrap(),
            named => named,
        };
        found.insert(format!("field {name}.{} = {}: {label}{kind}", field.text(1), field.number(3).unwrap()));
    }
}

fn survey_enum(scope: &str, values: Message, found: &mut BTreeSet<String>) {
    for value in values.messages(2) {
        found.insert(format!("enum {scope}.{}.{} = {}", values.text(1), value.text(1), value.number(2).unwrap_or(0)));
    }
}

impl Message {
    fn fields(mut self, number: usize) -> Vec<Field> {
        let mut fields = Vec::new();
        while !self.0.is_empty() {
            let tag = self.take_varint();
            let value = self.take_varint();
            let field = match tag & 7 {
                0 => Field::Varint(value),
                2 => Field::Bytes(self.0.split_off(..value).expect("a whole field")),
                other => panic!("a descriptor has the wire type {other}"),
            };

            if tag >> 3 == number {
                fields.push(field);
            }
        }
        fields
    }

    fn take_varint(&mut self) -> usize {
        let last = self.0.iter().position(|byte| *byte < 0x80).expect("a whole varint");
        let bytes = self.0.split_off(..=last).unwrap();
        bytes.iter().rev().fold(0, |value, byte| (value << 7) | usize::from(byte & 0x7f))
    }

    fn messages(self, number: usize) -> impl Iterator<Item = Message> {
        self.fields(number).into_iter().filter_map(|field| match field {
            Field::Bytes(bytes) => Some(Message(bytes)),
            Field::Varint(_) => None,
        })
    }

    /// Empty if it is absent. A full name loses its leading dot.
    fn text(self, number: usize) -> &'static str {
        self.messages(number).next().map_or("", |text| str::from_utf8(text.0).unwrap().trim_start_matches('.'))
    }

    fn number(self, number: usize) -> Option<usize> {
        match self.fields(number).pop()? {
            Field::Varint(value) => Some(value),
            Field::Bytes(_) => None,
        }
    }
}
