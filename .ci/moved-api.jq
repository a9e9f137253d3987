# Reduces the rustdoc JSON of the first release's quorate-runtime-tokio to the items that $crate defines today,
# and renames the crate to match. Every public item belongs to exactly one crate. Used by release-compat.

def item_name: .name // .inner.use.name // "";

def home_of_root_item:
    if test("^(conformance$|MemoryStore|MemorySnapshot)") then "quorate_storage_memory"
    else "quorate_runtime_tokio" end;

def home_of_session_item:
    if IN("Client", "Failure", "Propose", "SessionError") then "quorate_runtime_tokio" else "quorate_core" end;

.index as $index
| (.root | tostring) as $root
| ($index[$root].inner.module.items[] | tostring | select($index[.].name == "sessions")) as $sessions
| .index[$root].name = $crate
| .index[$root].inner.module.items |= map(select(
    if tostring == $sessions then $crate != "quorate_storage_memory"
    else ($index[tostring] | item_name | home_of_root_item) == $crate end))
| .index[$sessions].inner.module.items |= map(select(
    ($index[tostring] | item_name | home_of_session_item) == $crate))
