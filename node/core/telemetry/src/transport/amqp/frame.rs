//! Encodes and decodes the subset of the AMQP 0-9-1 wire format that sinks use.

/// Largest frame, including its header and end marker.
pub(crate) const FRAME_BYTES_MAX: usize = 128 << 10;
const HEADER_BYTES: usize = 7;
pub(crate) const OVERHEAD_BYTES: usize = HEADER_BYTES + 1;
const FRAME_END: u8 = 0xce;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server sent an invalid AMQP 0-9-1 frame")]
pub(crate) struct InvalidFrame;

/// Frame types.
pub(crate) mod kind {
    pub(crate) const METHOD: u8 = 1;
    pub(crate) const HEADER: u8 = 2;
    pub(crate) const BODY: u8 = 3;
    pub(crate) const HEARTBEAT: u8 = 8;
}

/// AMQP method ids, each combining a class id and a method id. A reply's id is its request's id plus one.
pub(crate) mod method {
    const fn id(class: u32, method: u32) -> u32 {
        class << 16 | method
    }
    pub(crate) const START: u32 = id(10, 10);
    pub(crate) const TUNE: u32 = id(10, 30);
    pub(crate) const OPEN: u32 = id(10, 40);
    pub(crate) const CLOSE: u32 = id(10, 50);
    pub(crate) const BLOCKED: u32 = id(10, 60);
    pub(crate) const CHANNEL_OPEN: u32 = id(20, 10);
    pub(crate) const CHANNEL_CLOSE: u32 = id(20, 40);
    pub(crate) const EXCHANGE_DECLARE: u32 = id(40, 10);
    pub(crate) const QUEUE_DECLARE: u32 = id(50, 10);
    pub(crate) const QOS: u32 = id(60, 10);
    pub(crate) const CONSUME: u32 = id(60, 20);
    pub(crate) const CANCEL: u32 = id(60, 30);
    pub(crate) const PUBLISH: u32 = id(60, 40);
    pub(crate) const RETURN: u32 = id(60, 50);
    pub(crate) const DELIVER: u32 = id(60, 60);
    pub(crate) const ACK: u32 = id(60, 80);
    pub(crate) const NACK: u32 = id(60, 120);
    pub(crate) const CONFIRM_SELECT: u32 = id(85, 10);

    pub(crate) const fn reply_to(request: u32) -> u32 {
        request + 1
    }

    /// Connection methods use channel 0. All others use the connection's only channel.
    pub(crate) const fn channel(method: u32) -> u16 {
        if method < CHANNEL_OPEN { 0 } else { 1 }
    }
}

/// A value in a frame's payload.
#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    U8(u8),
    U16(u16),
    U32(u32),
    U64(u64),
    /// A short string, truncated to 255 bytes.
    Short(&'a [u8]),
    /// A long string or an encoded table.
    Long(&'a [u8]),
}

pub(crate) fn encode(fields: &[Field]) -> Vec<u8> {
    let mut out = Vec::new();
    for field in fields {
        match *field {
            Field::U8(number) => out.push(number),
            Field::U16(number) => out.extend(number.to_be_bytes()),
            Field::U32(number) => out.extend(number.to_be_bytes()),
            Field::U64(number) => out.extend(number.to_be_bytes()),
            Field::Short(bytes) => {
                let length = u8::try_from(bytes.len()).unwrap_or(u8::MAX);
                out.push(length);
                out.extend(&bytes[..length.into()]);
            }
            Field::Long(bytes) => {
                out.extend((bytes.len() as u32).to_be_bytes());
                out.extend(bytes);
            }
        }
    }
    out
}

pub(crate) fn encode_frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    encode(&[Field::U8(kind), Field::U16(channel), Field::Long(payload), Field::U8(FRAME_END)])
}

pub(crate) fn method_frame(method: u32, arguments: &[Field]) -> Vec<u8> {
    encode_frame(kind::METHOD, method::channel(method), &encode(&[&[Field::U32(method)], arguments].concat()))
}

/// A received frame, whose payload is read field by field.
pub(crate) struct Frame {
    pub kind: u8,
    pub payload: Vec<u8>,
    position: usize,
}

impl Frame {
    /// Removes the first frame from `buffer`, if it is complete.
    pub(crate) fn take(buffer: &mut Vec<u8>) -> Result<Option<Frame>, InvalidFrame> {
        let Some(&[kind, _, _, length @ ..]) = buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let end = HEADER_BYTES + u32::from_be_bytes(length) as usize;
        if end >= FRAME_BYTES_MAX || buffer.get(end).is_some_and(|marker| *marker != FRAME_END) {
            return Err(InvalidFrame);
        }
        if buffer.len() <= end {
            return Ok(None);
        }
        let payload = buffer[HEADER_BYTES..end].to_vec();
        buffer.drain(..=end);
        Ok(Some(Frame { kind, payload, position: 0 }))
    }

    fn read_bytes(&mut self, length: usize) -> Result<&[u8], InvalidFrame> {
        let bytes = self.payload[self.position..].get(..length).ok_or(InvalidFrame)?;
        self.position += length;
        Ok(bytes)
    }

    /// Reads an unsigned number of `width` bytes.
    pub(crate) fn read_uint(&mut self, width: usize) -> Result<u64, InvalidFrame> {
        Ok(self.read_bytes(width)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn read_length_prefixed(&mut self, width: usize) -> Result<&[u8], InvalidFrame> {
        let length = self.read_uint(width)?;
        self.read_bytes(length as usize)
    }

    pub(crate) fn read_short_string(&mut self) -> Result<String, InvalidFrame> {
        Ok(String::from_utf8_lossy(self.read_length_prefixed(1)?).into_owned())
    }
}

const BASIC_CLASS: u16 = 60;
const CONTENT_TYPE: u16 = 1 << 15;
const HEADERS: u16 = 1 << 13;
const DELIVERY_MODE: u16 = 1 << 12;
const PRIORITY: u16 = 1 << 11;
const CORRELATION_ID: u16 = 1 << 10;
const REPLY_TO: u16 = 1 << 9;
const MESSAGE_ID: u16 = 1 << 7;
const PERSISTENT: u8 = 2;

/// Message properties. Ids are bytes, since some clients send binary UUIDs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Properties {
    pub content_type: Option<Vec<u8>>,
    pub is_persistent: bool,
    pub correlation_id: Option<Vec<u8>>,
    pub reply_to: Option<Vec<u8>>,
    pub message_id: Option<Vec<u8>>,
}

impl Properties {
    /// The payload of a content header.
    pub(crate) fn encode(&self, body_bytes: usize) -> Vec<u8> {
        let values = [
            (CONTENT_TYPE, self.content_type.as_deref().map(Field::Short)),
            (DELIVERY_MODE, self.is_persistent.then_some(Field::U8(PERSISTENT))),
            (CORRELATION_ID, self.correlation_id.as_deref().map(Field::Short)),
            (REPLY_TO, self.reply_to.as_deref().map(Field::Short)),
            (MESSAGE_ID, self.message_id.as_deref().map(Field::Short)),
        ];
        let flags = values.iter().filter(|(_, value)| value.is_some()).map(|(flag, _)| flag).sum();
        let mut fields = vec![Field::U16(BASIC_CLASS), Field::U16(0), Field::U64(body_bytes as u64), Field::U16(flags)];
        fields.extend(values.into_iter().filter_map(|(_, value)| value));
        encode(&fields)
    }

    /// Reads a content header. Returns the properties and the size of the body.
    pub(crate) fn decode(mut header: Frame) -> Result<(Properties, u64), InvalidFrame> {
        if header.kind != kind::HEADER {
            return Err(InvalidFrame);
        }
        let _class_and_weight = header.read_uint(4)?;
        let (body_bytes, flags) = (header.read_uint(8)?, header.read_uint(2)? as u16);
        let mut properties = Properties::default();
        for flag in (MESSAGE_ID.ilog2()..u16::BITS).rev().map(|bit| 1 << bit).filter(|flag| flags & flag != 0) {
            let value = match flag {
                HEADERS => header.read_length_prefixed(4)?,
                DELIVERY_MODE | PRIORITY => header.read_bytes(1)?,
                _ => header.read_length_prefixed(1)?,
            };
            match flag {
                CONTENT_TYPE => properties.content_type = Some(value.to_vec()),
                DELIVERY_MODE => properties.is_persistent = value == [PERSISTENT],
                CORRELATION_ID => properties.correlation_id = Some(value.to_vec()),
                REPLY_TO => properties.reply_to = Some(value.to_vec()),
                MESSAGE_ID => properties.message_id = Some(value.to_vec()),
                _ => {}
            }
        }
        Ok((properties, body_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_oversized_frames_are_rejected() {
        let properties = Properties { is_persistent: true, message_id: Some(vec![0xff; 255]), ..Properties::default() };
        let payload = properties.encode(9);
        let decode =
            |payload: &[u8]| Properties::decode(Frame::take(&mut encode_frame(kind::HEADER, 1, payload))?.unwrap());
        assert_eq!(decode(&payload), Ok((properties, 9)));
        for length in 0..payload.len() {
            assert!(decode(&payload[..length]).is_err());
            assert!(matches!(Frame::take(&mut encode_frame(kind::HEADER, 1, &payload)[..length].to_vec()), Ok(None)));
        }
        assert!(Frame::take(&mut b"HTTP/1.1 400 Bad Request".to_vec()).is_err());
    }
}
