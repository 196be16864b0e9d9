//! Archives an extensible record nested in another record: see [`WithExtension`].

use rkyv::Place;
use rkyv::rancor::{Fallible, Source};
use rkyv::ser::{Allocator, Writer};
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};

use super::{Extensible, decode, encode};
use crate::wire::Readable;

/// `#[rkyv(with = WithExtension)]` archives a field as its encoded frames. This preserves the extension fields, which a
/// plain archive omits.
#[derive(Debug)]
pub struct WithExtension;

impl<T: Extensible> ArchiveWith<T> for WithExtension {
    type Archived = ArchivedVec<u8>;
    /// The resolver and the length of the serialized frames.
    type Resolver = (VecResolver, usize);

    fn resolve_with(_: &T, (resolver, length): Self::Resolver, out: Place<Self::Archived>) {
        ArchivedVec::resolve_from_len(length, resolver, out);
    }
}

impl<T: Extensible, S: Fallible + Allocator + Writer + ?Sized> SerializeWith<T, S> for WithExtension {
    fn serialize_with(field: &T, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        let frames = encode(field);
        Ok((ArchivedVec::<u8>::serialize_from_slice(frames.as_slice(), serializer)?, frames.len()))
    }
}

impl<T, D> DeserializeWith<ArchivedVec<u8>, T, D> for WithExtension
where
    T: Extensible,
    T::Archived: Readable<T>,
    D: Fallible + ?Sized,
    D::Error: Source,
{
    fn deserialize_with(field: &ArchivedVec<u8>, _: &mut D) -> Result<T, D::Error> {
        decode(field.as_slice()).map_err(<D::Error as Source>::new)
    }
}
