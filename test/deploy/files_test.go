package deploy

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/launch"
)

const (
	fakeVersion    = "v1.2.3-rc.1"
	fakeRepository = "registry.example:5000/keelson/etcd"
	fakeImage      = "keelson-" + fakeVersion + "-image.tar"
	fakeChart      = "keelson-1.2.3-rc.1.tgz"
)

// packageArches has the names that dpkg and rpm give each architecture.
var packageArches = map[string]struct{ deb, rpm string }{
	"amd64": {"amd64", "x86_64"}, "arm64": {"arm64", "aarch64"}, "armv7": {"armhf", "armv7hl"}, "riscv64": {"riscv64", "riscv64"},
}

func fakePackages(arch string) (deb, rpm string) {
	return "keelson_1.2.3-rc.1_" + packageArches[arch].deb + ".deb", "keelson-1.2.3-rc.1." + packageArches[arch].rpm + ".rpm"
}

// fakeGo stands for the go command. A program that it builds is a line with its name and architecture.
const fakeGo = `#!/bin/bash
case $1 in
build)
	while [ "$1" != -o ]; do shift; done
	mkdir -p "${2%/*}" && echo "${2##*/} $GOARCH" >"$2" && chmod +x "$2" ;;
version)
	for f in "${@:3}"; do
		printf '%s: go1.27.4\n\tmod\texample.com/%s\tv3.7.4\th1:a\n\tdep\texample.com/shared\tv1.0.0+incompatible\th1:b\n' "$f" "$f"
		printf '\tdep\texample.com/old\tv1.0.0\n\t=>\texample.com/new\tv2.0.0\th1:c\n\t\n\tbuild\tfile="%s"\n' "$(cat "$f")"
	done ;;
env) case $2 in GOVERSION) echo "${FAKE_VERSION:-go1.27.4}" ;; GOHOSTARCH) echo arm ;; esac ;;
list) mkdir -p .build && echo '#define SQLITE_VERSION   "3.51.1"' >.build/sqlite3-binding.h && echo .build ;;
run) mkdir -p "$5" && for f in 1 bash zsh fish; do echo text >"$5/keelson.$f"; done ;;
esac
`

// fakeNFPM stands for nfpm, unless the variable NFPM names the real one. Its package is the program alone.
const fakeNFPM = "#!/bin/sh\ncp bin/keelson \"$5\"\n"

// shell runs a script in dir, and returns its output.
func shell(t *testing.T, dir, script string) string {
	t.Helper()
	cmd := exec.Command("bash", "-euo", "pipefail", "-c", script)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v: %s", script, err, out)
	}
	return string(out)
}

// fakeClone returns a repository with a copy of deploy/. Its script ./release compiles nothing.
func fakeClone(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	release := "#!/bin/sh\nexport GO=$PWD/go CC=true CC_amd64=true CC_arm64=true CC_armv7=true CC_riscv64=true CA_CERTIFICATES=$PWD/README.md\n" +
		"SBOM='" + launch.Binary(t, "sbom") + "' NFPM=${NFPM:-$PWD/nfpm} exec deploy/tools/release \"$@\"\n"
	for name, text := range map[string]string{"go": fakeGo, "nfpm": fakeNFPM, "release": release, "README.md": "text\n", ".gitignore": ".build\n"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	shell(t, ".", "cp -RP ../../deploy '"+dir+"'")
	shell(t, dir, `mkdir -p cmd/keelson cmd/keelson-kube test/peers/etcd internal/base/release
		echo tag >cmd/keelson/build-tags && echo `+fakeVersion+` >internal/base/release/VERSION
		export GIT_CONFIG_GLOBAL=/dev/null GIT_COMMITTER_DATE=2020-02-02T02:02:02Z
		git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm a`)
	return dir
}

// fakeRelease makes a release for all architectures in a fakeClone, and returns its folder.
func fakeRelease(t *testing.T, clone string) string {
	t.Helper()
	shell(t, clone, "REPOSITORY="+fakeRepository+" ./release")
	return filepath.Join(clone, ".build/release")
}

func contains(t *testing.T, got string, wants ...string) {
	t.Helper()
	for _, want := range wants {
		if !strings.Contains(got, want) {
			t.Errorf("%q is missing in:\n%s", want, got)
		}
	}
}

func TestReleaseFiles(t *testing.T) {
	clone := fakeClone(t)
	out := fakeRelease(t, clone)
	files := []string{fakeChart, fakeImage}
	for _, arch := range []string{"amd64", "arm64", "armv7", "riscv64"} {
		name := "keelson-" + fakeVersion + "-linux-" + arch
		deb, rpm := fakePackages(arch)
		files = append(files, name+".cdx.json", name+".modules.txt", name+".tar.gz", deb, rpm)
		built := strings.TrimSuffix(arch, "v7") + `"`
		contains(t, shell(t, out, "cat "+name+".modules.txt"), "keelson "+built, "keelson-kube "+built, "etcdctl "+built, "etcdutl "+built)
	}
	slices.Sort(files)
	want := strings.Join(files, ": OK\n") + ": OK\n"
	if got := shell(t, out, "LC_ALL=C sha256sum -c SHA256SUMS"); got != want {
		t.Errorf("the checksums cover\n%swant\n%s", got, want)
	}
	contains(t, shell(t, out, "tar -xzOf "+fakeChart+" keelson/Chart.yaml keelson/values.yaml"),
		"\nversion: \"1.2.3-rc.1\"\n", "\nappVersion: \""+fakeVersion+"\"\n", "\n  repository: \""+fakeRepository+"\"\n", "\n  tag: \"\"\n")
	// The package has every file of the chart, with the contents of its links.
	shell(t, out, "tar -xzf "+fakeChart+` && test -z "$(find keelson -type l)" && diff -r -x Chart.yaml -x values.yaml keelson ../../deploy/helm/keelson`)

	first := shell(t, out, "cat SHA256SUMS")
	shell(t, clone, "rm -r .build && chmod -R go= . && find deploy -type f -exec touch -d 2001-01-01 {} + && umask 077 && TZ=EST5 REPOSITORY="+fakeRepository+" ./release")
	if second := shell(t, out, "cat SHA256SUMS"); second != first {
		t.Errorf("a second release has the checksums\n%swant\n%s", second, first)
	}
	// Every archive must have the commit's time, even if both releases ran within one second.
	if got := shell(t, out, `for f in *.tar *.tgz *.tar.gz; do TZ=UTC tar -tvf $f; done | awk '{ print $4 }' | sort -u`); got != "2020-02-02\n" {
		t.Errorf("the archives have the dates %q", got)
	}

	contains(t, shell(t, clone, "! REPOSITORY=keelson/etcd ./release"), "must be a host and a path")
	contains(t, shell(t, clone, "git worktree add -q --detach .build/linked && cd .build/linked && ! ./release amd64"), "not in a linked worktree")
	contains(t, shell(t, clone, "export GIT_CONFIG_GLOBAL=/dev/null && git tag "+fakeVersion+` && ./release amd64 &&
		git -c user.name=a -c user.email=a@example.com commit -q --allow-empty -m b && ! ./release amd64`), "was released from another commit")
	contains(t, shell(t, clone, "echo 'USER 1' >>deploy/Dockerfile && ! deploy/tools/oci x.tar a:b amd64"), "does not know this line", "USER 1")
	contains(t, shell(t, clone, "sed -i /^appVersion/d deploy/helm/keelson/Chart.yaml && ! deploy/tools/chart x.tgz a:v1.0.0"), "exactly one line")
}
