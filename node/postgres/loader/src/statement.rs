//! Builds the query for a table from the catalog's description of it (rule G4, no SQL; rule G5, one key for a row).

use mizuya_postgres::DATABASE_IDENTITY;
use mizuya_settings::{invalidation::quoted_name, loads::Rows};

/// Returns a [`Description`] for the table `$1` and its key column `$2`, or no row.
pub(crate) const DESCRIBE: &str = "
    SELECT format('%I.%I', n.nspname, c.relname),
        c.relkind IN ('r', 'p') AND c.relpersistence = 'p',
        c.relrowsecurity,
        c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid),
        a.atttypid::regtype::text,
        EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid
            AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum AND i.indpred IS NULL),
        current_setting('server_encoding') = 'UTF8'
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = $2 AND a.attnum > 0 AND NOT a.attisdropped
    WHERE c.oid = to_regclass($1)";

#[expect(clippy::struct_excessive_bools, reason = "independent facts from the catalog")]
pub(crate) struct Description {
    /// Schema-qualified and quoted.
    pub(crate) name: String,
    pub(crate) is_logged_table: bool,
    pub(crate) has_row_security: bool,
    pub(crate) has_child_tables: bool,
    /// `None` if the table has no such column.
    pub(crate) key_type: Option<String>,
    pub(crate) is_key_unique: bool,
    pub(crate) is_utf8: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyType {
    Integer,
    Uuid,
    Text,
}

/// The query for one entry of `loads.rows`. `$1` is the key values as text, and `$2` the maximum row size in bytes.
///
/// Each result row has four columns: whether the server is in recovery, the key value, the JSON object unless it is too
/// large, and the database's identity. If nothing matches, there is one result row without a key value.
pub(crate) struct Statement {
    pub(crate) sql: String,
    key_type: KeyType,
}

impl Statement {
    /// Validates the table and builds its query. The error names the fix.
    pub(crate) fn new(rows: &Rows, table: &Description) -> Result<Self, String> {
        let key_type = check(rows.key.column(), table)?;
        let array = match key_type {
            KeyType::Integer => "int8[]",
            KeyType::Uuid => "uuid[]",
            KeyType::Text => "text[]",
        };
        let name = &table.name;
        let key = quoted_name(rows.key.column());
        let columns =
            rows.columns.iter().map(|column| format!("t.{}", quoted_name(column))).collect::<Vec<_>>().join(", ");
        // `OFFSET 0` keeps PostgreSQL from building each JSON object twice.
        let sql = format!(
            "SELECT pg_is_in_recovery(), found.key, CASE WHEN octet_length(found.value) <= $2 THEN found.value END, \
             {DATABASE_IDENTITY} FROM (SELECT) AS one LEFT JOIN (\
             SELECT t.{key}::text AS key, (SELECT row_to_json(r.*) FROM (SELECT {columns}) AS r)::text AS value \
             FROM {name} AS t WHERE t.{key} = ANY ($1::{array}) OFFSET 0) AS found ON true"
        );
        Ok(Self { sql, key_type })
    }

    /// Accepts a key value only as PostgreSQL prints it, because the change stream invalidates no other spelling. Any
    /// other value has no row, and could fail the query for all keys of its batch.
    pub(crate) fn parameter<'v>(&self, value: &'v [u8]) -> Option<&'v str> {
        let text = str::from_utf8(value).ok()?;
        let is_canonical = match self.key_type {
            KeyType::Integer => text.parse::<i64>().is_ok_and(|number| number.to_string() == text),
            KeyType::Uuid => {
                text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
                    && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
            }
            KeyType::Text => !text.contains('\0'),
        };
        is_canonical.then_some(text)
    }
}

fn check(column: &str, table: &Description) -> Result<KeyType, String> {
    let name = &table.name;
    if !table.is_logged_table {
        return Err(format!("changes of {name} are not in the change stream; name a logged table, not a view"));
    }
    if table.has_row_security {
        return Err(format!(
            "{name} has row security, whose policies the change stream can't follow; load another table"
        ));
    }
    if table.has_child_tables {
        return Err(format!("other tables inherit from {name}, so its keys are not unique; load one of those"));
    }
    let key_type = match table.key_type.as_deref() {
        None => return Err(format!("{name} has no column {column}; name its primary key in the key's template")),
        Some("smallint" | "integer" | "bigint") => KeyType::Integer,
        Some("uuid") => KeyType::Uuid,
        Some("text" | "character varying") if table.is_utf8 => KeyType::Text,
        Some(other) => {
            return Err(format!(
                "{column} of {name} has the type {other}; use a key column of integers, of UUIDs, or of text in a UTF8 database"
            ));
        }
    };
    if !table.is_key_unique {
        return Err(format!("{column} of {name} is not unique; name the primary key in the key's template"));
    }
    Ok(key_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_spelling_of_postgresql_is_a_parameter() {
        let uuid = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11";
        let upper = uuid.to_uppercase();
        let cases: [(KeyType, &[&str], &[&str]); 3] = [
            (KeyType::Integer, &["7", "0", "-7"], &["007", "+7", "-0", " 7", "x", "9223372036854775808"]),
            (KeyType::Uuid, &[uuid], &[&upper, "a0eebc999c0b4ef8bb6d6bb9bd380a11", "7"]),
            (KeyType::Text, &["a'b", "NULL", "{é}"], &["a\0b"]),
        ];
        for (key_type, accepted, refused) in cases {
            let statement = Statement { sql: String::new(), key_type };
            assert!(accepted.iter().all(|value| statement.parameter(value.as_bytes()) == Some(value)));
            assert!(refused.iter().all(|value| statement.parameter(value.as_bytes()).is_none()));
            assert_eq!(statement.parameter(b"\xff"), None);
        }
    }
}
