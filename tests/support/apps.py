"""Writes the files of small apps."""

from pathlib import Path


def write_app(root: Path, code: str, *, app: str = "shop", module: str = "tasks", settings: str = "") -> Path:
    """Write an app with one module, which begins with `import tiflow`. Return its directory."""
    file = root / f"{module.replace('.', '/')}.py"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"import tiflow\n{code}")
    (root / "pyproject.toml").write_text(f'[tool.tiflow]\napp = "{app}"\nmodules = ["{module}"]\n{settings}')
    return root
