//! Tests who may use an image, and where a registry login goes.

use anyhow::Result;

use super::shows;

#[test]
fn registry_decides_who_may_use_a_cached_image() -> Result<()> {
    let lines = r#"cluster; hosted_registry; basic_registry
        push --index s390x,host public:1 base 'file v public'; push private/ci:1 base 'file v private'; digest=$(cat ~/digest)
        in_image $HOSTED/public:1 'cat /v'; grep -q '^GET /docker/registry/v2/blobs/' ~/servers/requests && echo redirected
        refused $HOSTED/private/ci:1; grep -o -- --registry-auth ~/error; refused $HOSTED/private/ci:1 --registry-auth; grep -o 'docker login.*`' ~/error
        for registry in $HOSTED $BASIC; do
            login $registry; in_image $registry/private/ci:1 'cat /v; env | grep -c secret' --registry-auth
            in_image $registry/private/ci@$digest 'cat /v' --registry-auth
            refused $registry/private/ci:1; refused $registry/private/ci@$digest
            login $registry ann:wrong; refused $registry/private/ci@$digest --registry-auth
        done
        echo "a manifest that lists the private layer"; push thief:1 base 'file v private'
        rm -r ~/servers/storage/docker/registry/v2/repositories/thief/_layers/sha256/$(layer thief:1 1)
        refused $HOSTED/thief:1; grep -o 'does not contain the blob' ~/error; refused $OPEN/thief:1
        echo "the password is nowhere"; grep -rlsF -D skip -e ann-secret-1 -e $(printf ann:ann-secret-1 | base64) $STATE ~/dev ~/dev.log ~/agent.log"#;
    let per_registry = format!("private\n0\nprivate\n{}", "125 IMAGE_ACCESS_DENIED\n".repeat(3)).repeat(2);
    let expected = format!(
        "public\nredirected\n125 IMAGE_ACCESS_DENIED\n--registry-auth\n125\ndocker login 127.0.0.1:5001`\n{per_registry}\
        a manifest that lists the private layer\n125 IMAGE_INVALID\ndoes not contain the blob\n125 IMAGE_INVALID\n\
        the password is nowhere\n"
    );
    shows(lines, &expected)
}

#[test]
fn agent_fetches_only_what_the_pool_allows() -> Result<()> {
    let lines = r#"cluster 1 "docker_hub_mirror = \"$FAULTY\""; push library/python:3.12 base 'file v mirrored'; push acme/ci:1 base
        set_root "root.allowed_images=[\"docker.io/library\", \"$FAULTY/acme\"]"
        echo "a short name"; login https://index.docker.io/v1/; in_image python:3.12 'cat /v' --registry-auth; grep -c Authorization ~/servers/requests
        echo "the allowlist"; push acme-x/ci:1 base; refused $FAULTY/acme-x/ci:1; grep -c acme-x ~/servers/requests
        eval "$(grep 'remuda pool update' ~/error)" > /dev/null; in_image $FAULTY/acme-x/ci:1 'echo allowed'; in_image $FAULTY/acme/ci:1 'echo still'
        echo "the URLs of a layer"; push --url http://$FAULTY/internal acme/urls:1 'file v x'
        rm -r ~/servers/storage/docker/registry/v2/repositories/acme/urls/_layers/sha256/$(layer acme/urls:1 0)
        refused $FAULTY/acme/urls:1; grep -c internal ~/servers/requests
        echo "the body of an error"; for status in 400 403 404 500; do fault $status; refused $FAULTY/acme/other:1; grep secret ~/error ~/agent.log; done; fault
        echo "the host's firewall"; nft 'add table inet t; add chain inet t out { type filter hook output priority 0; }
            add rule inet t out meta skuid >= 2147483648 tcp dport 5003 reject with tcp reset'; refused $FAULTY/acme/other:1
        echo "plain HTTP and unknown certificates"; set_root 'root.allowed_images=["*"]'; refused 127.0.0.1:5000/acme/ci:1
        grep -o 'does not use TLS' ~/error
        hosted_registry; cp ~/servers/token.pem $SSL_CERT_FILE
        refused $HOSTED/acme/ci:1; grep -o certificate: ~/error"#;
    let expected = "a short name\nmirrored\n0\nthe allowlist\n125 IMAGE_NOT_ALLOWED\n0\nallowed\nstill\n\
        the URLs of a layer\n125 IMAGE_INVALID\n0\nthe body of an error\n125 IMAGE_PULL_FAILED\n125 IMAGE_ACCESS_DENIED\n\
        125 IMAGE_NOT_FOUND\n125 IMAGE_PULL_FAILED\nthe host's firewall\n125 IMAGE_PULL_FAILED\n\
        plain HTTP and unknown certificates\n125 IMAGE_PULL_FAILED\ndoes not use TLS\n125 IMAGE_PULL_FAILED\ncertificate:\n";
    shows(lines, expected)
}

#[test]
fn common_private_setups_work() -> Result<()> {
    let lines = r#"cluster 1 "docker_hub_mirror = \"$BASIC/hub\"
            docker_hub_mirror_auth_file = \"$HOME/mirror.json\""; basic_registry
        skopeo_login() { skopeo login --tls-verify=false -u ann -p ann-secret-1 "$@" > /dev/null; }
        echo "a mirror with a path and a login"; push hub/library/python:3.12 base 'file v mirrored'
        refused python:3.12; grep -o docker_hub_mirror_auth_file ~/error; skopeo_login --authfile ~/mirror.json $BASIC/hub
        in_image python:3.12 'cat /v'; refused $BASIC/hub/library/python:3.12
        echo "a login for a namespace, without XDG_RUNTIME_DIR"; mount -t tmpfs run /run; skopeo_login $BASIC/team
        push team/ci:1 base 'file v team'; in_image $BASIC/team/ci:1 'cat /v' --registry-auth; refused $BASIC/team2/ci:1 --registry-auth
        echo "a shared layer without HEAD"; in_image $FAULTY/team/ci:1 true; fault no-head; in_image $FAULTY/hub/library/python:3.12 'cat /v'
        echo "a self-signed certificate"; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own \
            -addext subjectAltName=IP:127.0.0.1 -keyout ~/servers/own.key -out ~/servers/own.pem 2> /dev/null
        registry own $HOSTED '' 'tls: {certificate: own.pem, key: own.key}'; refused $HOSTED/team/ci:1; grep -o self-signed ~/error
        cat ~/servers/own.pem >> $SSL_CERT_FILE; in_image $HOSTED/team/ci:1 'cat /v'"#;
    let expected = "a mirror with a path and a login\n125 IMAGE_PULL_FAILED\ndocker_hub_mirror_auth_file\nmirrored\n\
        125 IMAGE_ACCESS_DENIED\na login for a namespace, without XDG_RUNTIME_DIR\nteam\n125\n\
        a shared layer without HEAD\nmirrored\na self-signed certificate\n125 IMAGE_PULL_FAILED\nself-signed\nteam\n";
    shows(lines, expected)
}

#[test]
fn outage_uses_the_last_response_but_a_refusal_does_not() -> Result<()> {
    let lines = r#"cluster; push ci:1 base 'file v one'; in_image $FAULTY/ci:1 'cat /v'
        push ci:1 base 'file v two'; in_image $FAULTY/ci:1 'cat /v'
        for outage in 503 429 silent; do fault $outage; in_image $FAULTY/ci:1 'cat /v' | sed 's/;.*//'; done
        echo "not once the tag is known to have moved"; push ci:2 base 'file v old'; fault; in_image $FAULTY/ci:2 'cat /v'
        push ci:2 base 'file v new'; fault no-get; refused $FAULTY/ci:2; fault 503; refused $FAULTY/ci:2
        echo "not for another login"; fault 503; login $FAULTY; refused $FAULTY/ci:1 --registry-auth
        echo "not after a refusal"; fault 401; refused $FAULTY/ci:1; fault 503; refused $FAULTY/ci:1"#;
    let expected = "one\ntwo\nwarning: the registry is failing (HTTP 503)\ntwo\n\
        warning: the registry's rate limit is exceeded (HTTP 429)\ntwo\nwarning: the registry did not respond within 5 seconds\ntwo\n\
        not once the tag is known to have moved\nold\n125 IMAGE_PULL_FAILED\n125 IMAGE_PULL_FAILED\n\
        not for another login\n125 IMAGE_PULL_FAILED\nnot after a refusal\n125 IMAGE_ACCESS_DENIED\n125 IMAGE_PULL_FAILED\n";
    shows(lines, expected)
}
