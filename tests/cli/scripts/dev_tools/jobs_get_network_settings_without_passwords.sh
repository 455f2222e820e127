# Tests which of the user's mirrors and certificates the jobs of `remuda dev` get.
#: requires has_namespaces
#: use dev_tools

install_tools; echo 'company CA' > ~/.ssh/ca.pem; chmod 600 ~/.ssh/ca.pem; echo 'BEGIN PRIVATE KEY' > ~/.ssh/both.pem
export SSL_CERT_FILE=~/.ssh/ca.pem GOPROXY=https://mirror.example npm_config_registry=https://npm.example
export PIP_CERT=~/.ssh/both.pem PIP_INDEX_URL=https://me:secret@mirror.example API_TOKEN=secret
print='cat ${SSL_CERT_FILE:-/dev/null}; echo "[$GOPROXY $npm_config_registry] [$PIP_INDEX_URL$PIP_CERT$API_TOKEN]"'

## with --tools auto
dev --tools auto; remuda run -- sh -c "$print"
#> company CA
#> [https://mirror.example https://npm.example] []
grep -o 'Jobs do not get PIP_[A-Z_]*\|secret' ~/dev.log
#> Jobs do not get PIP_CERT
#> Jobs do not get PIP_INDEX_URL

## not by default in a script
dev; remuda run -- sh -c "$print"
#> [ ] []
grep 'Jobs do not get PIP_\|secret' ~/dev.log
#> [exit 1]
