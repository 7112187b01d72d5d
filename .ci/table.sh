# These functions read .ci/suites. The scripts beside this file source it, with set -f, at the root of the repository.

# rows prints the suites as TARGET|WHEN|SECONDS|SHARDS|NEEDS|PREPARE|FILES. It fails if a row is malformed.
rows() {
	awk -F '|' '
		/^[ \t]*(#|$)/ { next }
		/^[ \t]/ { row[n] = row[n] $0; next }
		{ row[++n] = $0 "|" }
		END {
			for (i = 1; i <= n; i++) {
				$0 = row[i]
				gsub(/[ \t]+/, " ")
				gsub(/ ?\| ?/, "|")
				if (NF != 7 || $2 !~ /^(always|rotation|never)$/ || $3 !~ /^[1-9][0-9]*$/ || $4 !~ /^[1-9][0-9]*$/ || $7 == "") {
					print ".ci/suites: this row does not have the form that the top of the file describes: " $0 >"/dev/stderr"
					exit 2
				}
				print
			}
		}' .ci/suites
}

# matching PATH... prints the file names on standard input that the paths of a row stand for.
matching() {
	awk -v list="$*" '
		BEGIN {
			for (i = split(list, path, " "); i > 0; i--) {
				pattern[i] = "^" path[i] "$"
				gsub(/\./, "[.]", pattern[i])
				gsub(/\*/, ".*", pattern[i])
			}
		}
		NF {
			counts_for_folder = !/\.md$/ && (/^test\// || !/_test\.go$|\/testdata\//)
			for (i in path) if ($0 ~ pattern[i] || counts_for_folder && index($0, path[i] "/") == 1) { print; next }
		}'
}

# obstacle NEED... prints the first need that this machine does not meet, if there is one. It fails for an unknown need.
obstacle() {
	local need why
	for need; do
		why=
		case $need in
		quiet) ;; # .ci/run starts the suite after the others have ended
		root) [ "$(id -u)" -eq 0 ] || why="root" ;;
		loop) [ -e /dev/loop-control ] || why="loop devices" ;;
		netns) { unshare --map-root-user --net --pid --fork true || unshare --net --pid --fork true; } 2>/dev/null || why="network namespaces" ;;
		userns) unshare --map-root-user --mount true 2>/dev/null || why="user namespaces" ;;
		machines) { command -v dpkg && findmnt --types cgroup2 --options rw && grep -w overlay /proc/filesystems &&
			unshare --mount --net --pid --cgroup --fork true; } &>/dev/null || why="dpkg, namespaces, overlay mounts and a writable cgroup v2" ;;
		micromamba) command -v micromamba >/dev/null || why="micromamba" ;;
		history) [ "$(git rev-parse --is-shallow-repository)" = false ] || why="the whole history: git fetch --unshallow" ;;
		commit) [ -z "$(git status --porcelain)" ] || why="all changes to be committed" ;;
		cluster) [ -n "${KUBECONFIG:-}" ] || { [ -x "${CLUSTER_RIG:-../shared/cluster-rig}/rig" ] && [ "$(id -u)" -eq 0 ]; } ||
			why="root and a cluster in CLUSTER_RIG. To use the cluster in KUBECONFIG, run the suite by itself" ;;
		*) echo ".ci/suites: '$need' is not among the needs in .ci/table.sh" >&2; return 2 ;;
		esac
		[ -z "$why" ] || { echo "it needs $why"; return; }
	done
}
