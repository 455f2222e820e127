//! Finds the toolchains that the user of `remuda dev` keeps outside the system directories, so that jobs can use them.
//!
//! The search starts from `PATH`. Each directory in it leads to the installation that it belongs to, and each symbolic
//! link in it may lead to another one. The result becomes the agents' `tools` and `env` settings.
//!
//! # Invariants
//!
//! * No home directory is exposed as a whole, nor any directory in it that is known to hold credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The directories that are not mounted into jobs as toolchains. Jobs either have them already, or they belong to
/// another operating system, as `/mnt/c` does under WSL.
const SYSTEM_DIRECTORIES: [&str; 14] = [
    "/bin", "/dev", "/etc", "/lib", "/lib64", "/mnt", "/nix", "/opt", "/proc", "/run", "/sbin", "/snap", "/usr", "/var",
];

/// The directories in a home that mix tools with credentials or personal data, and are never exposed as a whole.
const PRIVATE_DIRECTORIES: [&str; 7] = [".cache", ".cargo", ".config", ".gnupg", ".local", ".local/share", ".ssh"];

/// The default directory of each version manager, relative to the home, and the variable through which it finds that
/// directory.
const VERSION_MANAGERS: [(&str, &str); 12] = [
    (".asdf", "ASDF_DATA_DIR"),
    (".fnm", "FNM_DIR"),
    (".goenv", "GOENV_ROOT"),
    (".jenv", "JENV_ROOT"),
    (".local/share/fnm", "FNM_DIR"),
    (".local/share/mise", "MISE_DATA_DIR"),
    (".nodenv", "NODENV_ROOT"),
    (".nvm", "NVM_DIR"),
    (".pyenv", "PYENV_ROOT"),
    (".rbenv", "RBENV_ROOT"),
    (".sdkman", "SDKMAN_DIR"),
    (".volta", "VOLTA_HOME"),
];

/// The variables that name the directory of a toolchain.
const TOOLCHAIN_VARIABLES: [&str; 3] = ["DOTNET_ROOT", "GOROOT", "JAVA_HOME"];
/// The variables that select one of a version manager's versions.
const VERSION_VARIABLES: [&str; 4] = ["GOENV_VERSION", "NODENV_VERSION", "PYENV_VERSION", "RBENV_VERSION"];

/// The names that identify a toolchain's installation directory. If one of them exists next to a `bin` directory, the
/// programs in `bin` need the whole parent directory.
const INSTALLATION_MARKERS: [&str; 5] = ["conda-meta", "lib", "libexec", "pkg/tool", "pyvenv.cfg"];

/// The directories to mount in jobs, and the variables that their programs need.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Tools {
    /// The directories to mount in jobs. None of them is inside another.
    pub(super) directories: BTreeSet<PathBuf>,
    pub(super) variables: BTreeMap<String, String>,
}

/// The inputs of a search for tools.
pub(super) struct ToolSearch<'a> {
    /// The user's environment.
    pub(super) environment: &'a BTreeMap<String, String>,
    /// The user's home directories. There are two under `sudo`.
    pub(super) homes: &'a [PathBuf],
    /// The cluster's data directory, which holds secrets.
    pub(super) data_directory: &'a Path,
}

impl ToolSearch<'_> {
    /// Finds the user's toolchains through `PATH` and variables such as `JAVA_HOME`.
    pub(super) fn run(&self) -> Tools {
        let mut tools = Tools::default();
        let path = self.environment.get("PATH").map_or("", String::as_str);
        // The list is used as a stack. Earlier directories go first, because they win if two set the same variable.
        let mut pending: Vec<PathBuf> = path.rsplit(':').map(PathBuf::from).collect();
        let mut visited = BTreeSet::new();
        while let Some(directory) = pending.pop() {
            if !self.may_expose(&directory) || !visited.insert(directory.clone()) {
                continue;
            }
            self.add_program_directory(&directory, &mut tools);
            // A link may also point to a script in a project, which is no reason to expose that project.
            pending.extend(link_target_directories(&directory).filter(|target| self.installation(target).is_some()));
        }

        for name in TOOLCHAIN_VARIABLES {
            if let Some(directory) = self.directory_in(name) {
                self.add(&directory, None, &mut tools);
                tools.variables.insert(name.to_owned(), directory.display().to_string());
            }
        }
        let versions = VERSION_VARIABLES.iter().filter_map(|name| self.environment.get_key_value(*name));
        tools.variables.extend(versions.map(|(name, value)| (name.clone(), value.clone())));

        // Exposing a directory also exposes everything below it.
        let all = tools.directories.clone();
        tools.directories.retain(|directory| !directory.ancestors().skip(1).any(|parent| all.contains(parent)));
        tools
    }

    /// Adds a directory of programs, together with the directories that those programs need.
    fn add_program_directory(&self, directory: &Path, tools: &mut Tools) {
        self.add(directory, None, tools);
        if let Some((installation, variable)) = self.installation(directory) {
            self.add(&installation, variable, tools);
        }
        let Some(home) = self.homes.iter().find(|home| directory.starts_with(home)).or(self.homes.first()) else {
            return;
        };
        if directory.join("rustup").exists() {
            let toolchains = self.directory_in("RUSTUP_HOME").unwrap_or_else(|| home.join(".rustup"));
            self.add(&toolchains, Some("RUSTUP_HOME"), tools);
        }
        if directory.join("uv").exists() {
            self.add(&home.join(".local/share/uv/python"), Some("UV_PYTHON_INSTALL_DIR"), tools);
        }
        self.add_python_user_packages(home, tools);
    }

    /// Adds the packages that `pip install --user` has installed.
    fn add_python_user_packages(&self, home: &Path, tools: &mut Tools) {
        let base = self.directory_in("PYTHONUSERBASE").unwrap_or_else(|| home.join(".local"));
        let libraries = fs::read_dir(base.join("lib")).into_iter().flatten().flatten().map(|entry| entry.path());
        for library in libraries.filter(|library| library.join("site-packages").is_dir() && self.may_expose(library)) {
            tools.directories.insert(library);
            tools.variables.entry("PYTHONUSERBASE".to_owned()).or_insert_with(|| base.display().to_string());
        }
    }

    /// Returns the root of the toolchain that a directory of programs belongs to, such as `~/.pyenv` for
    /// `~/.pyenv/shims`, or `None` if there is none. Also returns the environment variable that must point to that
    /// root, if any.
    fn installation(&self, directory: &Path) -> Option<(PathBuf, Option<&'static str>)> {
        for (default, variable) in VERSION_MANAGERS {
            let mut roots = self.directory_in(variable).into_iter().chain(self.homes.iter().map(|it| it.join(default)));
            if let Some(root) = roots.find(|root| directory.starts_with(root)) {
                return Some((root, Some(variable)));
            }
        }
        // The programs of globally installed Node.js packages are links into those packages.
        if let Some(packages) = directory.ancestors().filter(|part| part.ends_with("lib/node_modules")).last() {
            return Some((packages.to_owned(), None));
        }
        let parent = directory.parent().filter(|_| directory.ends_with("bin") || directory.ends_with("condabin"))?;
        let has = |name: &&str| parent.join(name).exists();
        // Homebrew's prefix has a Cellar, and may be a git repository. Any other repository is a project.
        let is_installation = has(&"Cellar") || (INSTALLATION_MARKERS.iter().any(has) && !has(&".git"));
        is_installation.then(|| (parent.to_owned(), None))
    }

    /// Adds a directory to those that are mounted in jobs, along with the environment variable that points to it. Skips
    /// system directories and those that may hold secrets.
    fn add(&self, directory: &Path, variable: Option<&str>, tools: &mut Tools) {
        if !self.may_expose(directory) {
            return;
        }
        tools.directories.insert(directory.to_owned());
        if let Some(variable) = variable {
            tools.variables.entry(variable.to_owned()).or_insert_with(|| directory.display().to_string());
        }
    }

    /// Returns `true` if `directory` exists, is not part of the system, and is not known to hold secrets.
    pub(super) fn may_expose(&self, directory: &Path) -> bool {
        let Ok(real) = fs::canonicalize(directory) else { return false };
        let contains = |other: &Path| fs::canonicalize(other).is_ok_and(|other| other.starts_with(&real));
        let is_private =
            |home: &PathBuf| contains(home) || PRIVATE_DIRECTORIES.iter().any(|private| contains(&home.join(private)));
        let is_plain_path = directory.is_absolute() && !directory.iter().any(|part| part == "..");
        is_plain_path
            && real.is_dir()
            && !self.is_part_of_system(&real)
            && !self.homes.iter().any(is_private)
            && !contains(self.data_directory)
            && !real.starts_with(self.data_directory)
    }

    /// Returns `true` if this canonical path is in a system directory, and not in a home such as `/var/lib/jenkins`.
    pub(super) fn is_part_of_system(&self, path: &Path) -> bool {
        let is_in = |home: &PathBuf| fs::canonicalize(home).is_ok_and(|home| path.starts_with(home));
        SYSTEM_DIRECTORIES.iter().any(|system| path.starts_with(system)) && !self.homes.iter().any(is_in)
    }

    /// Returns the existing directory that a variable names.
    fn directory_in(&self, variable: &str) -> Option<PathBuf> {
        self.environment.get(variable).map(PathBuf::from).filter(|path| path.is_absolute() && path.is_dir())
    }
}

/// Returns the directories that contain the targets of the symbolic links in `directory`. A target that is itself a
/// link is not followed further.
fn link_target_directories(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let parents = entries.filter_map(|entry| Some(directory.join(fs::read_link(entry.path()).ok()?.parent()?)));
    // Keep both spellings, because the link is resolved through the first, and programs find their files by the second.
    let spellings = parents.flat_map(|parent| fs::canonicalize(&parent).ok().into_iter().chain([parent]));
    spellings.collect::<BTreeSet<_>>().into_iter()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Creates the files and links (`link -> target`) in a new home, and searches it with these variables. Returns the
    /// directories and variables that were found, with `~` for the home.
    fn search(files: &[&str], variables: &[(&str, &str)]) -> (Vec<String>, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().canonicalize().unwrap();
        let home_text = home.display().to_string();

        for file in files.iter().chain(&["dev/agent-1/host.json"]) {
            let (name, target) = file.split_once(" -> ").map_or((*file, None), |(name, target)| (name, Some(target)));
            let path = home.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            match target {
                Some(target) => symlink(target.replace('~', &home_text), path).unwrap(),
                None => fs::write(path, "").unwrap(),
            }
        }

        let environment = variables.iter().map(|(name, value)| ((*name).to_owned(), value.replace('~', &home_text)));
        let search = ToolSearch {
            environment: &environment.collect(),
            homes: std::slice::from_ref(&home),
            data_directory: &home.join("dev"),
        };
        let tools = search.run();

        let short = |text: String| text.replace(&home_text, "~");
        (
            tools.directories.iter().map(|directory| short(directory.display().to_string())).collect(),
            tools.variables.iter().map(|(name, value)| short(format!("{name}={value}"))).collect(),
        )
    }

    #[test]
    fn finds_version_managers_and_their_data() {
        let (directories, variables) = search(
            &[
                ".cargo/bin/rustup",
                ".cargo/credentials.toml",
                ".rustup/settings.toml",
                ".pyenv/shims/python",
                "nvm/versions/node/v22/bin/node",
                ".rbenv/shims/ruby",
                "jdk/release",
            ],
            &[
                ("PATH", "~/.cargo/bin:~/.pyenv/shims:~/nvm/versions/node/v22/bin:/usr/bin:~/missing"),
                ("NVM_DIR", "~/nvm"),
                ("PYENV_VERSION", "3.12"),
                ("JAVA_HOME", "~/jdk"),
            ],
        );
        assert_eq!(directories, ["~/.cargo/bin", "~/.pyenv", "~/.rustup", "~/jdk", "~/nvm"]);
        assert_eq!(
            variables,
            ["JAVA_HOME=~/jdk", "NVM_DIR=~/nvm", "PYENV_ROOT=~/.pyenv", "PYENV_VERSION=3.12", "RUSTUP_HOME=~/.rustup"]
        );
    }

    #[test]
    fn follows_links_into_installations_but_not_into_projects() {
        let (directories, variables) = search(
            &[
                ".local/bin/ruff -> ~/.local/share/uv/tools/ruff/bin/ruff",
                ".local/bin/tsc -> ../lib/node_modules/typescript/bin/tsc",
                ".local/bin/deploy -> ~/shop/bin/deploy",
                ".local/bin/loop -> loop",
                ".local/lib/node_modules/typescript/bin/tsc",
                ".local/lib/python3.12/site-packages/pytest.py",
                ".local/share/keyrings/login.keyring",
                ".local/share/uv/tools/ruff/pyvenv.cfg",
                ".local/share/uv/tools/ruff/bin/python -> ~/cpython/bin/python3",
                "cpython/bin/python3",
                "cpython/lib/libpython3.so",
                "shop/.git/config",
                "shop/bin/deploy",
                "shop/lib/deploy.sh",
                "go/bin/gopls",
                "go/pkg/mod/cache",
                "sdk/go/bin/go",
                "sdk/go/pkg/tool/compile",
            ],
            &[("PATH", "~/.local/bin:~/go/bin:~/sdk/go/bin")],
        );

        let expected = [
            "~/.local/bin",
            "~/.local/lib/node_modules",
            "~/.local/lib/python3.12",
            "~/.local/share/uv/tools/ruff",
            "~/cpython",
            "~/go/bin",
            "~/sdk/go",
        ];
        assert_eq!(directories, expected);
        assert_eq!(variables, ["PYTHONUSERBASE=~/.local"]);
    }

    #[test]
    fn never_exposes_a_home_its_credentials_or_the_data_directory() {
        let (directories, variables) = search(
            &["bin/tool", "lib/library", ".cargo/credentials.toml", ".ssh/id", "dev/bin/tool", "alias -> ~"],
            &[("PATH", "~:~/bin:~/bin/..:~/alias:~/.cargo:~/.ssh:~/dev:~/dev/bin:.::/"), ("NVM_DIR", "~")],
        );
        assert_eq!(directories, ["~/bin"]);
        assert_eq!(variables, [""; 0]);
    }
}
