# Tests a tag, builds its packages, image and wheel, and attaches them to its release. It uses no actions, so that it runs alike on
# GitHub and on Gitea; `make test-release` runs it there. The machine needs Rust, Docker, sudo, jq and Python.
#
# Variables of the repository: RELEASE_TESTS replaces the command that tests, and RELEASE_BASE the image's Debian.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  release:
    # The oldest C library on which the packages are to run.
    runs-on: ubuntu-22.04
    defaults:
      run:
        shell: bash
    steps:
      - name: Check out
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          git init --quiet
          # With all history: the tests build earlier releases from it.
          # shellcheck disable=SC2016 # The credential helper expands the token, which keeps it off the command line.
          git -c credential.helper='!f() { echo username=x; echo "password=$TOKEN"; }; f' \
            fetch --quiet --tags "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY.git"
          git checkout --quiet --detach "$GITHUB_REF"
          version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
          [ "v$version" = "$GITHUB_REF_NAME" ] || { echo "error: Cargo.toml has version $version" >&2; exit 1; }
          echo "VERSION=$version" >>"$GITHUB_ENV"
          # Where a worker keeps it for the next job.
          echo "CARGO_TARGET_DIR=$HOME/.cache/remuda/target" >>"$GITHUB_ENV"
      - name: Test
        env:
          TESTS: ${{ vars.RELEASE_TESTS || '.ci/run' }}
        # As root, for namespaces and cgroups.
        run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" sh -c "$TESTS"
          sudo chown -R "$(id -u)" . "$HOME/.cache" "$HOME/.cargo"
      - name: Build the packages
        run: |
          make package
          cp -r "$CARGO_TARGET_DIR/package" dist
      - name: Build the image
        env:
          BASE: ${{ vars.RELEASE_BASE || 'docker.io/library/debian:12-slim' }}
        run: |
          docker build --build-arg "BASE=$BASE" --file packaging/Containerfile --tag "remuda:$VERSION" dist
          docker run --rm "remuda:$VERSION" --version
          docker save "remuda:$VERSION" | gzip >"dist/remuda-$VERSION-image.tar.gz"
      - name: Build the wheel
        run: |
          python3 -m venv "$HOME/wheel"
          "$HOME/wheel/bin/pip" wheel --quiet --no-deps --wheel-dir dist src/clients/python
      - name: Attach them to the release
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: packaging/publish dist
