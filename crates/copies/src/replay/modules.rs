//! Repeats the writes of modules, and those of later servers that weft's table lacks.
//!
//! weft need not know their arguments. But a command might draw from the clock or by chance, and then store at commit what its script has
//! never seen. So only families are repeated of which it is known what they do. A time series gets the time that its reply has named.

use bytes::Bytes;
use weft_redis::resp::{Request, Value};

use crate::call::Call;
use crate::copy::image::{Words, digits};
use crate::notes::CUT;

/// The commands that repeat `call`, each with its one key as its first argument. `None` if `call` is of none of these families.
pub(super) fn requests(call: &Call) -> Option<Vec<Request>> {
    let name = str::from_utf8(call.arg(0)).ok()?.to_ascii_lowercase();
    let is_known = FAMILIES.iter().any(|prefix| name.starts_with(prefix)) || COMMANDS.split(' ').any(|known| known == name);
    if !is_known || WITH_OTHER_KEYS.contains(&&name[..]) || call.id.1 == CUT {
        return None;
    }
    let mut words = Words::from_iter((0..call.argc()).map(|at| call.request.arg_bytes(at)));
    match &name[..] {
        "json.mset" => return Some(triples(&words).map(|[key, path, value]| Request::new(&[&words[0], key, path, value])).collect()),
        "ts.madd" => {
            let added =
                |([key, _, value], time): (&[Bytes; 3], &Value)| Some(Request::new(&[&words[0], key, &digits(time.integer()?), value]));
            return Some(triples(&words).zip(call.reply.items().unwrap_or_default()).filter_map(added).collect());
        }
        "ts.add" if call.is(2, "*") => words[2] = digits(call.reply.integer()?),
        "ts.incrby" | "ts.decrby" => {
            let time = digits(call.reply.integer()?);
            let mut options = (3..words.len() - 1).take_while(|at| !call.is(*at, "labels"));
            match options.find(|at| call.is(*at, "timestamp")) {
                Some(at) if call.is(at + 1, "*") => words[at + 1] = time,
                Some(_) => {}
                None => _ = words.splice(3..3, ["TIMESTAMP".into(), time]),
            }
        }
        _ => {}
    }
    call.written.iter().all(|(_, key)| key == call.arg(1)).then(|| vec![Request::new(&words)])
}

fn triples(words: &[Bytes]) -> impl Iterator<Item = &[Bytes; 3]> {
    words[1..].as_chunks().0.iter()
}

/// How the names begin. Their servers replicate these commands as they are, too.
const FAMILIES: [&str; 7] = ["bf.", "cf.", "cms.", "json.", "tdigest.", "topk.", "ts."];

const COMMANDS: &str = "ardel ardelrange arinsert armset arring arseek arset delex increx vadd vrem vsetattr xackdel xcfgset xdelex \
    xidmprecord xnack";

/// Their result depends on keys that they do not write, or do not report.
const WITH_OTHER_KEYS: [&str; 4] = ["cms.merge", "tdigest.merge", "ts.createrule", "ts.deleterule"];
