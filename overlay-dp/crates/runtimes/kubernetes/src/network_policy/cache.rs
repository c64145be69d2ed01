//! What the API server has said about one kind of object.

use std::collections::BTreeMap;

use super::objects::Key;
use crate::{Object, WatchEvent};

pub struct ObjectCache<T> {
    kind: &'static str,
    /// `None` until they have been listed.
    pub all: Option<BTreeMap<Key, T>>,
    /// Why `all` may be stale.
    trouble: Option<Trouble>,
}

#[derive(PartialEq, Eq)]
enum Trouble {
    Listing,
    Refused,
    Away(String),
}

impl<T: PartialEq> ObjectCache<T> {
    pub fn new(kind: &'static str) -> ObjectCache<T> {
        ObjectCache {
            kind,
            all: None,
            trouble: Some(Trouble::Listing),
        }
    }

    /// Returns whether an object is new, has changed or is gone.
    pub fn take<S, U>(&mut self, news: WatchEvent<Object<S, U>>) -> bool
    where
        T: From<Object<S, U>>,
    {
        match news {
            WatchEvent::All(objects) => {
                let all = objects.into_iter();
                let all = all.map(|object| (Key::of(&object), object.into()));
                let all = Some(all.collect());
                self.trouble = None;
                let is_new = self.all != all;
                self.all = all;
                return is_new;
            }
            WatchEvent::Set(object) => {
                let key = Key::of(&object);
                let object = object.into();
                let Some(all) = &mut self.all else {
                    return false;
                };
                let is_new = all.get(&key) != Some(&object);
                all.insert(key, object);
                return is_new;
            }
            WatchEvent::Gone(object) => {
                let all = self.all.as_mut();
                return all.is_some_and(|all| all.remove(&Key::of(&object)).is_some());
            }
            WatchEvent::Following => self.trouble = None,
            WatchEvent::Expired => self.trouble = Some(Trouble::Listing),
            WatchEvent::Refused => self.note(Trouble::Refused),
            WatchEvent::Away(why) => self.note(Trouble::Away(why)),
        }
        false
    }

    fn note(&mut self, trouble: Trouble) {
        if self.trouble.as_ref() == Some(&trouble) {
            return;
        }
        self.trouble = Some(trouble);
        if let Some(text) = self.trouble() {
            tracing::warn!("{text}");
        }
    }

    /// Whether the service account may not list or watch them.
    pub fn is_refused(&self) -> bool {
        self.trouble == Some(Trouble::Refused)
    }

    /// Returns why the objects may be stale, or `None` while the API server reports their changes.
    pub fn trouble(&self) -> Option<String> {
        let kind = self.kind;
        Some(match self.trouble.as_ref()? {
            Trouble::Listing => format!(
                "NetworkPolicy objects are enforced as they were: Kubernetes' API server has not listed {kind} yet"
            ),
            Trouble::Refused => format!(
                "new NetworkPolicy objects have no effect: this agent's service account may not list and watch {kind}; \
                 apply overlay-dp.yaml of this version"
            ),
            Trouble::Away(why) => format!(
                "NetworkPolicy objects are enforced as they were: can't ask Kubernetes' API server for {kind}: {why}"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::objects::Labels;
    use super::super::resources::NamespaceEvent;
    use super::*;

    #[test]
    fn objects_are_stale_unless_they_are_listed_and_watched() {
        let mut cache = ObjectCache::<Labels>::new("namespaces");
        assert!(cache.trouble().is_some());
        for (event, is_stale) in [
            (NamespaceEvent::All(Vec::new()), false),
            (NamespaceEvent::Away("silent".into()), true),
            (NamespaceEvent::Following, false),
            (NamespaceEvent::Expired, true),
            (NamespaceEvent::All(Vec::new()), false),
            (NamespaceEvent::Refused, true),
        ] {
            let shown = format!("{event:?}");
            cache.take(event);
            assert_eq!(cache.trouble().is_some(), is_stale, "{shown}");
        }
    }
}
