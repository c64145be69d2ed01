//! Entry points for the fuzzer: whatever reads bytes that others have written.

use crate::Question;
use crate::upstream::Reply;

/// Takes a resolver's reply to a question, and delivers it if it is valid.
pub fn reply(question: &Question, message: &[u8]) {
    let mut message = message.to_vec();
    let request = question.upstream(7);
    // The fuzzer would never guess the id.
    if let (Some(to), Some(id)) = (message.get_mut(..2), request.get(..2)) {
        to.copy_from_slice(id);
    }
    crate::addresses_in(question, &message);
    let reply = || Reply::to(&request, &message);
    let plain = reply().map(|reply| reply.deliver(question));
    let found = reply().filter(Reply::has_name);
    let alias = found.map(|reply| reply.deliver_as_alias(question, question));
    for len in plain.iter().chain(&alias).map(Vec::len) {
        assert!(len <= question.limit(), "{len} bytes");
    }
}
