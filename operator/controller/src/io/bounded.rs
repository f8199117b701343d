//! Parses objects that tenants can write, so that one of them neither fails the list that it is in, nor takes much
//! memory (rule O37, isolation of caches).
//!
//! The API server accepts a few megabytes of any JSON in `podTemplate.spec` and in every object's `managedFields`. As a
//! tree of maps that takes up to a hundred times its size, and the parser rejects more than 128 levels.

use std::{borrow::Cow, marker::PhantomData};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error},
};
use serde_json::value::RawValue;

/// Limits of one object's JSON text. A pod has about 400 maps and lists.
const MAX_BYTES: usize = 768 << 10;
const MAX_MAPS_AND_LISTS: usize = 10_000;

/// An object as JSON text. It is parsed on demand, so that a page of a list takes little more than its text.
#[derive(Clone, Debug)]
pub struct Bounded<K> {
    /// Only the name, namespace, UID, generation and resource version.
    metadata: ObjectMeta,
    text: Box<RawValue>,
    kind: PhantomData<K>,
}

/// An object that is too large, too deeply nested, or not of the expected type.
#[derive(Clone, Debug)]
pub struct Unreadable {
    /// Only the name, namespace, UID, generation and resource version.
    pub metadata: ObjectMeta,
    pub error: String,
}

/// The metadata that identifies an object. Its other fields are skipped without recursion or allocation.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identifiers {
    name: Option<String>,
    namespace: Option<String>,
    pub uid: Option<String>,
    pub generation: Option<i64>,
    resource_version: Option<String>,
}

impl<K: DeserializeOwned> Bounded<K> {
    /// Returns the object, or the reason why it was not parsed.
    pub fn parse(self) -> Result<K, Box<Unreadable>> {
        parse(self.text.get()).map_err(|error| Box::new(Unreadable { metadata: self.metadata, error }))
    }

    /// Returns the object, or the error that an ordinary read would have.
    pub fn readable(self) -> kube::Result<K> {
        self.parse().map_err(|object| unreadable(object.error))
    }
}

/// Returns the error of a read whose result can't be used.
pub fn unreadable(reason: String) -> kube::Error {
    kube::Error::SerdeError(Error::custom(reason))
}

/// As [`Bounded::readable`], for the result of `get_opt`.
pub fn if_readable<K: DeserializeOwned>(found: kube::Result<Option<Bounded<K>>>) -> kube::Result<Option<K>> {
    found?.map(Bounded::readable).transpose()
}

fn parse<K: DeserializeOwned>(text: &str) -> Result<K, String> {
    if text.len() > MAX_BYTES {
        return Err(format!("it has {} KiB, and the limit is {} KiB", text.len() >> 10, MAX_BYTES >> 10));
    }
    // Brackets in strings count too, which errs on the safe side.
    if text.bytes().filter(|byte| matches!(byte, b'{' | b'[')).count() > MAX_MAPS_AND_LISTS {
        return Err(format!("it has more than {MAX_MAPS_AND_LISTS} maps and lists"));
    }
    serde_json::from_str(text).map_err(|error| error.to_string())
}

impl<'de, K> Deserialize<'de> for Bounded<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Object {
            #[serde(default)]
            metadata: Identifiers,
        }

        let text = Box::<RawValue>::deserialize(deserializer)?;
        let Object { metadata } = serde_json::from_str(text.get()).map_err(Error::custom)?;
        let Identifiers { name, namespace, uid, generation, resource_version } = metadata;
        let metadata = ObjectMeta { name, namespace, uid, generation, resource_version, ..ObjectMeta::default() };
        Ok(Self { metadata, text, kind: PhantomData })
    }
}

impl<K: Resource> Resource for Bounded<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(kind)
    }

    fn group(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::group(kind)
    }

    fn version(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::version(kind)
    }

    fn plural(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(kind)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::{
        ResourceExt,
        api::{DynamicObject, ObjectList, WatchEvent},
    };
    use proptest::prelude::*;

    use super::*;
    use crate::crd::CacheCluster;

    /// JSON that is deep, wide, long, or of the wrong type.
    fn hostile() -> impl Strategy<Value = String> {
        let leaves = vec!["null", "1e999", "-1", "99999999999999999999999", r#""\ud800""#, r#"{"":0}"#, "[]", r#""x""#];
        let nests = vec![("[", "]"), (r#"{"f:a":"#, "}")];
        let sizes = || prop::sample::select(vec![1, 130, 5000]);
        (prop::sample::select(leaves), prop::sample::select(nests), 0..2_usize, sizes(), sizes()).prop_map(
            |(leaf, (open, close), is_nested, depth, width)| {
                let depth = depth * is_nested;
                format!("{}[{}]{}", open.repeat(depth), vec![leaf; width].join(","), close.repeat(depth))
            },
        )
    }

    fn object(name: &str, managed: &str, spec: &str) -> String {
        format!(
            r#"{{"metadata":{{"name":"{name}","managedFields":[{{"fieldsV1":{managed}}}]}},
                "spec":{{"podTemplate":{{"spec":{spec}}}}}}}"#
        )
    }

    fn check<K: Resource + DeserializeOwned + Clone>(bad: &str) {
        let list = format!(r#"{{"metadata":{{}},"items":[{bad},{}]}}"#, object("good", "{}", "{}"));
        let list: ObjectList<Bounded<K>> = serde_json::from_str(&list).unwrap();
        assert_eq!(list.iter().map(ResourceExt::name_any).collect::<Vec<_>>(), ["bad", "good"]);
        assert!(list.items[1].clone().parse().is_ok());
        drop(list.items[0].clone().parse());
        let event = serde_json::from_str(&format!(r#"{{"type":"ADDED","object":{bad}}}"#));
        assert!(matches!(event, Ok(WatchEvent::<Bounded<K>>::Added(added)) if added.name_any() == "bad"));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn no_object_fails_its_list_or_watch(managed in hostile(), spec in hostile()) {
            for bad in [object("bad", &managed, "{}"), object("bad", "{}", &spec)] {
                check::<CacheCluster>(&bad);
                check::<Pod>(&bad);
                check::<DynamicObject>(&bad);
            }
        }
    }

    #[test]
    fn an_object_beyond_a_limit_is_not_parsed() {
        for (spec, expected) in [
            ("[".repeat(130) + &"]".repeat(130), "recursion limit"),
            (format!("[{}]", vec!["{}"; MAX_MAPS_AND_LISTS].join(",")), "maps and lists"),
            (format!("\"{}\"", "x".repeat(MAX_BYTES)), "768 KiB"),
        ] {
            let found: Bounded<CacheCluster> = serde_json::from_str(&object("bad", "{}", &spec)).unwrap();
            let error = found.readable().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
