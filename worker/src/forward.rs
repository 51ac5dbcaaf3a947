//! Forwards methods to the engine type that an adapter type wraps.

/// Defines methods of `$type` that call the same method of the engine type in `self.inner`.
///
/// `setters` are builder methods, `getters` cannot fail, and `fallible` methods convert the error.
/// A `part` has fallible methods of what its accessor returns.
macro_rules! forward {
    ($type:ident {
        $(setters { $(fn $set:ident($($set_arg:ident: $set_type:ty),*);)* })?
        $(getters { $(fn $get:ident($($get_arg:ident: $get_type:ty),*) $(-> $value:ty)?;)* })?
        $(fallible { $(fn $call:ident($($arg:ident: $arg_type:ty),*) -> $output:ty;)* })?
        $(part $part:ident: $part_type:ident {
            $(fn $name:ident($($part_arg:ident: $part_arg_type:ty),*) -> $part_output:ty;)*
        })*
    }) => {
        impl $type {
            $($(
                #[doc = concat!("See [`downpour_engine::", stringify!($type), "::", stringify!($set), "`].")]
                pub fn $set(mut self, $($set_arg: $set_type),*) -> Self {
                    self.inner = self.inner.$set($($set_arg),*);
                    self
                }
            )*)?
            $($(
                #[doc = concat!("See [`downpour_engine::", stringify!($type), "::", stringify!($get), "`].")]
                pub fn $get(&self, $($get_arg: $get_type),*) $(-> $value)? {
                    self.inner.$get($($get_arg),*)
                }
            )*)?
            $($(
                #[doc = concat!("See [`downpour_engine::", stringify!($type), "::", stringify!($call), "`].")]
                pub fn $call(&self, $($arg: $arg_type),*) -> crate::Result<$output> {
                    Ok(self.inner.$call($($arg),*)?)
                }
            )*)?
            $($(
                #[doc = concat!("See [`downpour_engine::", stringify!($part_type), "::", stringify!($name), "`].")]
                pub fn $name(&self, $($part_arg: $part_arg_type),*) -> crate::Result<$part_output> {
                    Ok(self.inner.$part().$name($($part_arg),*)?)
                }
            )*)*
        }
    };
}
