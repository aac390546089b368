"""Key prefixes for recipes."""

from replikv import ConfigurationError, Store

__all__ = ["check_store", "recipe_prefix"]


def check_store(store: object) -> None:
    """Raise ConfigurationError unless the argument is a Store or a scope of one."""
    if not isinstance(store, Store):
        raise ConfigurationError(
            f"the first argument of a recipe must be a store (cluster.store), not {store!r:.100}; if you use"
            " replikv.aio or replikv.blocking, import the recipes from replikv.aio.recipes or"
            " replikv.blocking.recipes"
        )


def recipe_prefix(store: Store, recipe: str, name: str) -> str:
    """Return the key prefix for a named recipe, such as ``locks/reports/``.

    Raises ConfigurationError if ``store`` is not a Store, or if the name is empty or contains a slash. Slashes are not
    allowed because the keys of "a/b" would fall under the prefix of "a".
    """
    check_store(store)
    if not issubclass(type(name), str) or not name or "/" in name:
        raise ConfigurationError(
            f"names of {recipe} must be non-empty strings without '/', not {name!r:.100}; to group names, use a scope"
            " of the store, such as store.scoped('group/')"
        )
    return f"{recipe}/{str.__str__(name)}/"  # str.__str__ returns the value of a string enum member
