//! `weft outbox`: Redis writes that commit with a PostgreSQL transaction.
//!
//! An application inserts Redis commands as a row. A relay gives committed rows their positions, and applies them in one transaction with
//! a **cursor**: a key in Redis that names the last applied row. That transaction runs only if the cursor is unchanged. So a row applies
//! once, however many relays run, die or stall, and no rule depends on a clock. The relay is an ordinary client of both servers.
//!
//! The database notes each cursor before any relay goes on from it. That is how a relay finds out that either side has lost data.
//!
//! | module | contents |
//! |---|---|
//! | `relay`, `operator` | the subcommands |
//! | `admin` | metrics and probes |
//! | `locate` | reads the cursor, holds it against the database, and moves it |
//! | `batch` | the rows of one transaction, and what its replies mean |
//! | `database`, `target` | the connections to PostgreSQL and to Redis |
//! | `schema` | the SQL of the tables and their functions |
//! | `cursor`, `row` | the two stored formats |

mod admin;
mod batch;
mod cursor;
mod database;
mod locate;
pub mod operator;
pub mod relay;
mod row;
mod schema;
mod target;

pub use database::DatabaseAddress;
pub use locate::Destination;
pub use schema::schema;
pub use target::RedisAddress;
