"""Builds one release of the application in a directory. Usage: build.py DIRECTORY RELEASE FAULT"""

import shutil
import sys
import sysconfig
import zipfile
from pathlib import Path

PACKAGES = Path("/usr/lib/python3/dist-packages")
DEPENDENCIES = """alembic async_timeout click deprecated flask gunicorn itsdangerous jinja2 mako markupsafe packaging
    pkg_resources redis sqlalchemy werkzeug wrapt""".split()
UNUSED = {"test", "lib2to3", "distutils", "pydoc_data", "tkinter", "idlelib", "ensurepip", "sitecustomize.py"}
REVISION = """import sqlalchemy
from alembic import op
import migrate

revision, down_revision = "r{number}", {previous!r}


def upgrade():
    migrate.inject_fault({number})
    op.add_column("orders", sqlalchemy.Column("field_{number}", sqlalchemy.Text))
"""


def pack_libraries(path):
    """One archive of bytecode is much faster to store and unpack in each image than thousands of files."""
    standard = [it for it in Path(sysconfig.get_path("stdlib")).iterdir() if it.name not in UNUSED]
    with zipfile.PyZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for module in standard + [PACKAGES / name for name in DEPENDENCIES]:
            if module.suffix == ".py" or (module / "__init__.py").exists():
                archive.writepy(module)


target, release, fault = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
if not target.exists():
    shutil.copytree(Path(__file__).parent / "app", target)
    shutil.copytree(PACKAGES / "psycopg2", target / "psycopg2")
    for name in ["_ssl", "_json", "_contextvars", "_queue", "_decimal", "_ctypes"]:
        for extension in Path(sysconfig.get_config_var("DESTSHARED")).glob(f"{name}.*"):
            shutil.copy(extension, target)
    pack_libraries(target / "libraries.zip")
(target / "release.py").write_text(f"RELEASE, FAULT = {release}, {fault!r}\n")
for number in range(1, release + 1):
    (target / f"migrations/versions/r{number}.py").write_text(REVISION.format(number=number, previous=f"r{number - 1}"))
