//! Declares the keys of Glimpse's configuration file. It is in this crate so that every crate with keys can use it.
//!
//! `section!` turns one entry per key into a struct, its defaults and a `Section` implementation.
//! `glimpse-config` derives validation, reloading, the example file and the reference from that.

use std::any::Any;

/// Declares a table of the configuration. Each entry has this form, in which everything after the type is optional:
///
/// ```text
/// /// The description for operators.
/// pub field: Type = default, key "name", with "serde::module" => option, option(argument);
/// ```
///
/// Without a default, the type's own applies. A key is named like its field; `key` is for Rust keywords.
/// The options are the methods of [`Entry`]; `table` or `list` must come first. Fields that are not keys follow in a
/// `skipped` block.
#[macro_export]
macro_rules! section {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident {$(
            $(#[doc = $doc:literal])+
            pub $field:ident: $type:ty $(= $default:expr)?
            $(, key $key:literal)? $(, with $with:literal)?
            $(=> $($option:ident $(($($argument:expr),+))?),+)?;
        )*}
        $(skipped {$($(#[$skipped_attribute:meta])* pub $skipped:ident: $skipped_type:ty;)+})?
    ) => {
        #[derive(Debug, Clone, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(default)]
        $(#[$attribute])*
        pub struct $name {
            $(
                $(#[doc = $doc])+
                $(#[serde(rename = $key)])? $(#[serde(with = $with)])?
                pub $field: $type,
            )*
            $($($(#[$skipped_attribute])* #[serde(skip)] pub $skipped: $skipped_type,)+)?
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($field: $crate::section!(@first $($default,)? Default::default()),)*
                    $($($skipped: Default::default(),)+)?
                }
            }
        }

        impl $crate::section::Section for $name {
            fn visit_keys(&self, section: &str, visitor: &mut $crate::section::Visitor<'_>) {$(
                let name = $crate::section!(@first $($key,)? stringify!($field));
                $crate::section::Entry::new(section, name, concat!($($doc),+), &self.$field)
                    $($(.$option($($($argument),+)?))+)?
                    .visit(visitor);
            )*}

            fn copy_key(&mut self, from: &Self, path: &[&str]) {$(
                if path.first() == Some(&$crate::section!(@first $($key,)? stringify!($field))) {
                    $crate::section!(@copy self.$field, from.$field, path, $($($option)+)?);
                }
            )*}
        }
    };
    (@first $first:expr $(, $fallback:expr)?) => { $first };
    (@copy $to:expr, $from:expr, $path:ident, table $($option:ident)*) => {
        $crate::section::Section::copy_key(&mut $to, &$from, &$path[1..])
    };
    (@copy $to:expr, $from:expr, $path:ident, $other:ident $($option:ident)*) => {
        $crate::section!(@copy $to, $from, $path, $($option)*)
    };
    (@copy $to:expr, $from:expr, $path:ident,) => { $to.clone_from(&$from) };
}

/// Receives a key and its value.
pub type Visitor<'a> = dyn FnMut(Key, &dyn Any) + 'a;

/// A table of the configuration.
pub trait Section: Default {
    /// Visits the keys of this table, whose dotted name is `section`, and of the tables below it. A list of tables
    /// yields its default entry under the list's name, and then its real entries, as in `stores[0]`.
    fn visit_keys(&self, section: &str, visitor: &mut Visitor<'_>);

    /// Takes the value of one key from another table. `path` has the parts of the key's dotted name.
    fn copy_key(&mut self, from: &Self, path: &[&str]);
}

/// The declaration of a key.
#[derive(Debug, Default)]
pub struct Key {
    /// The dotted name of the key's table.
    pub section: String,
    /// The name within that table.
    pub name: &'static str,
    /// The description for operators.
    pub description: &'static str,
    /// What the key holds.
    pub shape: Shape,
    /// See [`Entry::common`].
    pub is_common: bool,
    /// See [`Entry::example`].
    pub example: Option<&'static str>,
    /// See [`Entry::node_reloads`].
    pub node_reloads: bool,
    /// See [`Entry::edge_reloads`].
    pub edge_reloads: bool,
    /// The bound that the visited value does not meet.
    pub violated_bound: Option<Bound>,
}

impl Key {
    /// Returns the key's name in dotted form.
    pub fn path(&self) -> String {
        join_dotted_key(&self.section, self.name)
    }
}

/// Returns the dotted form of a key. The top level is the empty section.
pub fn join_dotted_key(section: &str, name: &str) -> String {
    match section {
        "" => name.to_owned(),
        _ => format!("{section}.{name}"),
    }
}

/// What a key holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Shape {
    /// A value.
    #[default]
    Value,
    /// A table of further keys.
    Table,
    /// A list of such tables.
    List,
}

/// A limit on a key's value. The default must be within it.
#[derive(Debug, Clone, Copy)]
pub enum Bound {
    /// The smallest number.
    Min(u64),
    /// The smallest size in bytes.
    MinSize(u64),
    /// The largest number.
    Max(u64),
    /// Any other condition, given by its error message.
    Other(&'static str),
}

/// Applies the options of one entry of `section!` to its key.
pub struct Entry<'a, T> {
    key: Key,
    value: &'a T,
    visit_nested: fn(&T, &str, &mut Visitor<'_>),
}

impl<'a, T: Any> Entry<'a, T> {
    /// Declares an advanced key that has no bounds and needs a restart.
    pub fn new(section: &str, name: &'static str, description: &'static str, value: &'a T) -> Self {
        let key = Key {
            section: section.to_owned(),
            name,
            description: description.trim(),
            ..Key::default()
        };
        Self {
            key,
            value,
            visit_nested: |_, _, _| {},
        }
    }

    /// Shows the key in the example file and at the top of the reference.
    pub fn common(mut self) -> Self {
        self.key.is_common = true;
        self
    }

    /// Shows this string in the example file instead of the default.
    pub fn example(mut self, value: &'static str) -> Self {
        self.key.example = Some(value);
        self
    }

    /// Lets a reload change the key on a node. The node must read the key on every request, or the reload must pass
    /// the new value to its users.
    pub fn node_reloads(mut self) -> Self {
        self.key.node_reloads = true;
        self
    }

    /// Lets a reload change the key on an edge, under the same rule as [`Self::node_reloads`].
    pub fn edge_reloads(mut self) -> Self {
        self.key.edge_reloads = true;
        self
    }

    /// Rejects a value with `message` unless it is valid.
    pub fn require(self, is_valid: fn(&T) -> bool, message: &'static str) -> Self {
        self.record_bound_violation(Bound::Other(message), is_valid)
    }

    fn record_bound_violation(mut self, bound: Bound, is_valid: impl Fn(&T) -> bool) -> Self {
        if !is_valid(self.value) {
            self.key.violated_bound = Some(bound);
        }
        self
    }

    /// Visits the key, and then the keys below it.
    pub fn visit(self, visitor: &mut Visitor<'_>) {
        let path = self.key.path();
        visitor(self.key, self.value);
        (self.visit_nested)(self.value, &path, visitor);
    }
}

impl<T: Any + Copy + TryInto<u64>> Entry<'_, T> {
    /// Rejects a smaller number.
    pub fn min(self, min: u64) -> Self {
        self.check_numeric_bound(Bound::Min(min), |number| number >= min)
    }

    /// Rejects a smaller size in bytes.
    pub fn min_size(self, min: u64) -> Self {
        self.check_numeric_bound(Bound::MinSize(min), |bytes| bytes >= min)
    }

    /// Rejects a larger number.
    pub fn max(self, max: u64) -> Self {
        self.check_numeric_bound(Bound::Max(max), |number| number <= max)
    }

    fn check_numeric_bound(self, bound: Bound, is_valid: impl Fn(u64) -> bool) -> Self {
        self.record_bound_violation(bound, |&value| value.try_into().is_ok_and(&is_valid))
    }
}

impl Entry<'_, Option<u64>> {
    /// Rejects a smaller size in bytes, if there is a size.
    pub fn min_size_if_set(self, min: u64) -> Self {
        self.record_bound_violation(Bound::MinSize(min), |size| {
            size.is_none_or(|bytes| bytes >= min)
        })
    }
}

impl<T: Section> Entry<'_, T> {
    /// Declares a table of further keys.
    pub fn table(mut self) -> Self {
        self.key.shape = Shape::Table;
        self.visit_nested = T::visit_keys;
        self
    }
}

impl<T: Section> Entry<'_, Vec<T>> {
    /// Declares a list of tables.
    pub fn list(mut self) -> Self {
        self.key.shape = Shape::List;
        self.visit_nested = |tables, path, visitor| {
            T::default().visit_keys(path, visitor);
            for (index, table) in tables.iter().enumerate() {
                table.visit_keys(&format!("{path}[{index}]"), visitor);
            }
        };
        self
    }
}
