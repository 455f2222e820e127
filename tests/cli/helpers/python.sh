# Makes `python` and `pytest` use the Python client of this checkout, once `install_python_client` has run.

export PATH=$TOOLS/bin:$PATH PYTHONPATH=~/python

has_python_tools() { [ -e "$TOOLS/bin/pytest" ]; }
install_python_client() { XDG_CACHE_HOME=${TOOLS%/*/*} "$REPOSITORY/src/clients/python/install" ~/python; }
