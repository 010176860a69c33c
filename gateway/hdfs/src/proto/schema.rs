//! Declares messages, and describes them so that a test can compare them with Hadoop's descriptors.

/// The declaration of a message or an enumeration.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// Hadoop's name for it, without the prefix `hadoop.`.
    pub name: &'static str,
    /// The number, label, type and name of each field. An enumeration's values have no label or type.
    pub fields: &'static [(i32, &'static str, &'static str, &'static str)],
}

/// The longest list of messages that is decoded. An empty message takes two bytes on the wire and hundreds in memory, so
/// the length of a request does not bound its memory.
const LIST_LEN_MAX: usize = 4_096;

#[expect(
    deprecated,
    reason = "prost has no other constructor, and its version is pinned"
)]
pub(super) fn check_list_len<T>(list: &[T]) -> Result<(), prost::DecodeError> {
    if list.len() < LIST_LEN_MAX {
        Ok(())
    } else {
        Err(prost::DecodeError::new(format!(
            "a list has more than {LIST_LEN_MAX} entries"
        )))
    }
}

/// The type of a field, and its encoding, decoding and length, for each label of proto2.
macro_rules! field {
    (type required $type:ty) => { $type };
    (type optional $type:ty) => { Option<$type> };
    (type $repeated:tt $type:ty) => { Vec<$type> };

    (encode required $kind:ident $tag:tt $value:expr, $out:expr) => { prost::encoding::$kind::encode($tag, $value, $out) };
    (encode optional $kind:ident $tag:tt $value:expr, $out:expr) => {
        if let Some(value) = $value { prost::encoding::$kind::encode($tag, value, $out) }
    };
    (encode repeated $kind:ident $tag:tt $value:expr, $out:expr) => { prost::encoding::$kind::encode_repeated($tag, $value, $out) };
    (encode packed $kind:ident $tag:tt $value:expr, $out:expr) => { prost::encoding::$kind::encode_packed($tag, $value, $out) };

    (merge required $kind:ident $wire:expr, $value:expr, $($rest:expr),*) => { prost::encoding::$kind::merge($wire, $value, $($rest),*) };
    (merge optional $kind:ident $wire:expr, $value:expr, $($rest:expr),*) => {
        prost::encoding::$kind::merge($wire, $value.get_or_insert_default(), $($rest),*)
    };
    (merge repeated message $wire:expr, $value:expr, $($rest:expr),*) => {
        $crate::proto::schema::check_list_len(($value).as_slice())
            .and_then(|()| prost::encoding::message::merge_repeated($wire, $value, $($rest),*))
    };
    (merge $repeated:tt $kind:ident $($all:expr),*) => { prost::encoding::$kind::merge_repeated($($all),*) };

    (len required $kind:ident $tag:tt $value:expr) => { prost::encoding::$kind::encoded_len($tag, $value) };
    (len optional $kind:ident $tag:tt $value:expr) => {
        $value.as_ref().map_or(0, |value| prost::encoding::$kind::encoded_len($tag, value))
    };
    (len repeated $kind:ident $tag:tt $value:expr) => { prost::encoding::$kind::encoded_len_repeated($tag, $value) };
    (len packed $kind:ident $tag:tt $value:expr) => { prost::encoding::$kind::encoded_len_packed($tag, $value) };
}

macro_rules! messages {
    ($($name:ident = $hadoop:literal { $($tag:tt: $label:tt $kind:ident $field:ident: $type:ty,)* })*) => {
        use $crate::proto::schema::field;
        $(
            #[derive(Clone, Debug, Default, PartialEq)]
            pub struct $name { $(pub $field: field!(type $label $type),)* }

            impl prost::Message for $name {
                fn encode_raw(&self, _out: &mut impl bytes::BufMut) {
                    $(field!(encode $label $kind $tag &self.$field, _out);)*
                }

                fn merge_field(
                    &mut self,
                    tag: u32,
                    wire: prost::encoding::WireType,
                    input: &mut impl bytes::Buf,
                    context: prost::encoding::DecodeContext,
                ) -> Result<(), prost::DecodeError> {
                    $(if tag == $tag {
                        return field!(merge $label $kind wire, &mut self.$field, input, context);
                    })*
                    prost::encoding::skip_field(wire, tag, input, context)
                }

                fn encoded_len(&self) -> usize {
                    0 $(+ field!(len $label $kind $tag &self.$field))*
                }

                fn clear(&mut self) {
                    *self = $name::default();
                }
            }
        )*

        pub(super) const MESSAGES: &[$crate::proto::Declaration] = &[$($crate::proto::Declaration {
            name: $hadoop,
            fields: &[$(($tag, stringify!($label), stringify!($kind), stringify!($field)),)*],
        },)*];
    };
}

macro_rules! enumerations {
    ($($name:ident = $hadoop:literal { $($value:ident = $number:tt,)* })*) => {
        $(
            #[derive(Clone, Copy, Debug, PartialEq, Eq)]
            #[repr(i32)]
            pub enum $name { $($value = $number,)* }

            impl $name {
                /// Returns the value that has this number.
                pub fn from_number(number: i32) -> Option<$name> {
                    [$($name::$value),*].into_iter().find(|value| *value as i32 == number)
                }
            }
        )*

        pub(super) const ENUMERATIONS: &[$crate::proto::Declaration] = &[$($crate::proto::Declaration {
            name: $hadoop,
            fields: &[$(($number, "", "", stringify!($value)),)*],
        },)*];
    };
}

pub(super) use {enumerations, field, messages};
