//! Searches the typed attributes of netlink messages.

/// The value for the first attribute that matches a pattern, or `None` if there is no such attribute.
macro_rules! find_attribute {
    ($attributes:expr, $pattern:pat => $value:expr) => {
        $attributes.iter().find_map(|attribute| match attribute {
            $pattern => Some($value),
            _ => None,
        })
    };
}
