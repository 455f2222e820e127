# Tests variables with the quotes, spaces and carriage returns that env files leave in them.
#: dev --secure --workers 1
#: use basics
#: use python
#: requires has_python_tools
#: setup install_python_client
export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token

## the command line and Python
export REMUDA_POOL=default REMUDA_OUTPUT=json REMUDA_GIT=1 REMUDA_LOG=error
for format in '"%s"' '%s ' '%s\r' "'%s'\r"; do (
  # shellcheck disable=SC2059
  for name in REMUDA_{ENDPOINTS,CACERT,TOKEN_FILE,POOL,OUTPUT,GIT,LOG}; do printf -v $name "$format" "${!name}"; done
  remuda run . -- test -d .git
  python -c 'import remuda
with remuda.connect() as client, client.lease(wait=20): pass'
) done
#> [exit 0]

## an agent's settings
agent_settings agent "$(worker default w)"
REMUDA_AGENT__MAX_PARALLEL_CLEANS=$'4\r' quiet remuda agent --config ~/agent.toml --check
#> [exit 0]
