//! Lists the fields and enum values of a type, by asking its `Deserialize` implementation.

use std::collections::BTreeSet;
use std::iter::once;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};

/// The names in `T` below `path`, as the table of routes writes them.
pub fn names<T: DeserializeOwned>(path: &[&str]) -> BTreeSet<String> {
    let name = path.join(".");
    let mut all = BTreeSet::new();
    match shape::<T>(path) {
        Shape::Named(children) => {
            for child in children {
                let path = [path, &[child]].concat();
                match shape::<T>(&path) {
                    Shape::Unit => all.insert(format!("{name}={child}")),
                    _ => all.insert(path.join(".")),
                };
                all.extend(names::<T>(&path));
            }
        }
        Shape::Map => all.extend([format!("{name}.*")]),
        Shape::Unit | Shape::Scalar => {}
        Shape::Failed(error) => panic!("{name}: {error}"),
    }
    all
}

fn shape<T: DeserializeOwned>(path: &[&str]) -> Shape {
    T::deserialize(Probe(path))
        .err()
        .expect("a probe has no data")
}

/// What a type expects at the end of a path. It is returned as an error, so no values are needed.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
enum Shape {
    /// A struct with its fields, or an enum with its variants.
    Named(&'static [&'static str]),
    Map,
    Unit,
    Scalar,
    Failed(String),
}

impl de::Error for Shape {
    fn custom<T: std::fmt::Display>(error: T) -> Shape {
        Shape::Failed(error.to_string())
    }
}

/// Input that has only the fields along one path.
struct Probe<'a>(&'a [&'a str]);

impl IntoDeserializer<'_, Shape> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl Probe<'_> {
    /// A map with the path's next name as its only key, or `end` if the path ends here.
    fn descend<'de>(self, end: Shape) -> Result<impl de::MapAccess<'de, Error = Shape>, Shape> {
        let (name, rest) = self.0.split_first().ok_or(end)?;
        Ok(MapDeserializer::new(once((*name, Probe(rest)))))
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Shape;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit_struct tuple
        tuple_struct identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Shape> {
        Err(Shape::Scalar)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Shape> {
        Err(Shape::Unit)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
        visitor.visit_seq(SeqDeserializer::new(once(self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
        visitor.visit_map(self.descend(Shape::Map)?)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Shape> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Shape> {
        visitor.visit_map(self.descend(Shape::Named(fields))?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Shape> {
        let variant = self.descend(Shape::Named(variants))?;
        visitor.visit_enum(MapAccessDeserializer::new(variant))
    }
}
