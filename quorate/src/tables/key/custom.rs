//! [`key!`](crate::tables::key): keys of the application's own types.

/// Defines a newtype, a struct or an enum that can be the [key](crate::tables::Key) of a table or an index.
///
/// ```
/// use quorate::tables::{Table, Tx, key};
///
/// key! {
///     #[derive(Clone, Copy, PartialEq, Debug)]
///     pub struct UserId(pub u64);
/// }
///
/// key! {
///     #[derive(PartialEq, Debug)]
///     enum Owner {
///         Nobody,
///         User(UserId),
///         Team(String),
///     }
/// }
///
/// const FILES: Table<(Owner, String), u64> = Table::new("files");
///
/// let mut tx = Tx::default();
/// tx.insert(FILES, (Owner::User(UserId(7)), "notes"), 120);
/// tx.insert(FILES, (Owner::Nobody, "readme"), 80);
/// assert_eq!(tx.prefix(FILES, (Owner::User(UserId(7)),)).count(), 1);
/// ```
///
/// The keys sort as `#[derive(Ord)]` would sort them. Each field must be a key, and a variant holds at most one, which
/// may be a tuple. The type cannot be generic.
///
/// A newtype is stored like the key in it, and a struct like a tuple, so a release can replace one by the other. It can
/// also rename fields and variants, and add variants at the end, up to 256. Any other change
/// [does not fit](crate::tables#types) the stored keys.
#[doc(hidden)]
#[macro_export]
macro_rules! __tables_key {
    ($(#[$meta:meta])* $vis:vis struct $name:ident($(#[$inner_meta:meta])* $inner_vis:vis $inner:ty $(,)?);) => {
        $(#[$meta])*
        $vis struct $name($(#[$inner_meta])* $inner_vis $inner);

        $crate::tables::key! { @struct $name { 0: $inner = "" } }
    };

    (
        $(#[$meta:meta])* $vis:vis struct $name:ident {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $type:ty),+ $(,)?
        }
    ) => {
        $(#[$meta])*
        $vis struct $name {
            $($(#[$field_meta])* $field_vis $field: $type),+
        }

        $crate::tables::key! { @struct $name { $($field: $type = ::core::stringify!($field)),+ } }
    };

    (
        $(#[$meta:meta])* $vis:vis enum $name:ident {
            $($(#[$variant_meta:meta])* $variant:ident $(($type:ty))?),+ $(,)?
        }
    ) => {
        $(#[$meta])*
        $vis enum $name {
            $($(#[$variant_meta])* $variant $(($type))?),+
        }

        const _: () = {
            #[repr(u8)]
            enum __Position {
                $($variant),+
            }

            impl $crate::tables::AsKey<$name> for $name {}

            impl $crate::tables::__private::Encode for $name {
                fn encode(&self, out: &mut ::std::vec::Vec<u8>) {
                    match self {$(
                        Self::$variant $(($crate::tables::key!(@for $type, value)))? => {
                            out.push(__Position::$variant as u8);
                            $(<$type as $crate::tables::__private::Encode>::encode(value, out);)?
                        }
                    )+}
                }
            }

            impl $crate::tables::__private::Decode for $name {
                fn decode(bytes: &mut &[u8]) -> ::core::option::Option<Self> {
                    let position = <u8 as $crate::tables::__private::Decode>::decode(bytes)?;
                    $(if position == __Position::$variant as u8 {
                        return ::core::option::Option::Some(
                            Self::$variant $((<$type as $crate::tables::__private::Decode>::decode(bytes)?))?
                        );
                    })+
                    ::core::option::Option::None
                }

                fn describe(out: &mut ::std::vec::Vec<$crate::tables::__private::Part>) {
                    let variants = ::std::vec![$(
                        $crate::tables::__private::Part::of_variant::<($($type,)?)>(::core::stringify!($variant))
                    ),+];
                    out.push($crate::tables::__private::Part::of_enum(::core::stringify!($name), variants));
                }
            }
        };
    };

    // Lets a binding appear only in the variants that hold a value.
    (@for $type:ty, $binding:ident) => { $binding };

    (@struct $name:ident { $($field:tt: $type:ty = $label:expr),+ }) => {
        impl $crate::tables::AsKey<$name> for $name {}

        impl $crate::tables::__private::Encode for $name {
            fn encode(&self, out: &mut ::std::vec::Vec<u8>) {
                $(<$type as $crate::tables::__private::Encode>::encode(&self.$field, out);)+
            }

            fn is_absent_key(&self) -> bool {
                // Only a newtype stands for the key in it.
                $($label.is_empty() && <$type as $crate::tables::__private::Encode>::is_absent_key(&self.$field))&&+
            }
        }

        impl $crate::tables::__private::Decode for $name {
            fn decode(bytes: &mut &[u8]) -> ::core::option::Option<Self> {
                ::core::option::Option::Some(Self {
                    $($field: <$type as $crate::tables::__private::Decode>::decode(bytes)?),+
                })
            }

            fn describe(out: &mut ::std::vec::Vec<$crate::tables::__private::Part>) {
                $($crate::tables::__private::Part::add_field::<$type>($label, out);)+
            }
        }
    };
}
