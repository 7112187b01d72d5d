//go:build image

package deploy

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/launch"
)

// TestPackageFiles lets dpkg and rpm read the packages of all architectures, which have stand-in programs.
func TestPackageFiles(t *testing.T) {
	t.Setenv("NFPM", launch.Binary(t, "nfpm"))
	clone := fakeClone(t)
	out := fakeRelease(t, clone)
	query := "rpm --dbpath " + t.TempDir() + " -qp "
	for arch, names := range packageArches {
		deb, rpm := fakePackages(arch)
		program := "keelson " + strings.TrimSuffix(arch, "v7") + "\n"
		contains(t, shell(t, out, "dpkg-deb -f "+deb), "\nVersion: 1.2.3~rc.1-20200202020202\n", "\nArchitecture: "+names.deb+"\n")
		contains(t, shell(t, out, "dpkg-deb --fsys-tarfile "+deb+" | tar -xO ./usr/bin/keelson"), program)
		contains(t, shell(t, out, query+rpm), "keelson-1.2.3~rc.1-20200202020202."+names.rpm+"\n")
		contains(t, shell(t, out, "rpm2archive - <"+rpm+" | tar -xzO ./usr/bin/keelson"), program)
	}
	first := shell(t, out, "cat SHA256SUMS")
	shell(t, clone, "rm -r .build && chmod -R go= . && umask 077 && TZ=EST5 REPOSITORY="+fakeRepository+" unshare --uts sh -c 'hostname other && ./release'")
	if second := shell(t, out, "cat SHA256SUMS"); second != first {
		t.Errorf("a second release has the checksums\n%swant\n%s", second, first)
	}
}

func TestPackageVersions(t *testing.T) {
	older := "0~"
	for _, version := range []string{
		"v0.0.0-20260101000000-ffffffffffff", "v0.0.0-20260102000000-000000000000", // the packages of 0.4 have such versions
		"v0.5.0", "v1.2.3",
		"v1.2.4-0.20260103000000-123456abcdef", "v1.2.4-0.20260104000000-abcdef123456", "v1.2.4-alpha.1", "v1.2.4-beta", "v1.2.4-rc.1",
		"v1.2.4-rc.1.0.20260105000000-abcdef123456", "v1.2.4-rc.2", "v1.2.4-rc.10", "v1.2.4", "v1.10.0",
	} {
		newer := strings.TrimSpace(shell(t, ".", "../../deploy/tools/package-version "+version)) + "-1"
		shell(t, ".", fmt.Sprintf("dpkg --compare-versions %s lt %s", older, newer))
		if got := shell(t, ".", fmt.Sprintf(`rpm --eval '%%{lua:print(rpm.vercmp(%q, %q))}'`, older, newer)); got != "-1\n" {
			t.Errorf("rpm compares %s with %s as %q, want -1", older, newer, got)
		}
		older = newer
	}
	contains(t, shell(t, ".", "! ../../deploy/tools/package-version v1.2.3+dirty"), "is no version")
}

// TestPackageLife installs, runs, upgrades and removes the real program. testdata/package-life has the steps.
func TestPackageLife(t *testing.T) {
	dir := t.TempDir()
	shell(t, "../..", fmt.Sprintf(`dir=%s arch=%s
		${GO:-go} run -tags "$(cat cmd/keelson/build-tags)" ./cmd/mangen $dir/man v1.0.0 0
		mandoc -T lint -W warning $dir/man/*.1
		install -D -s .build/bin/keelson $dir/linux-$arch/keelson
		echo stand-in >$dir/linux-$arch/keelson-kube
		for version in v1.0.0 v1.1.0; do deploy/tools/package $dir $version $arch; done
		cp -R deploy/systemd test/deploy/testdata/package-life $dir`, dir, runtime.GOARCH))
	for _, format := range []string{"deb", "rpm"} {
		t.Run(format, func(t *testing.T) {
			shell(t, ".", "testdata/throwaway-root "+t.TempDir()+" "+dir+" /mnt/package-life "+format)
		})
	}
}
