//go:build machines

package machines

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
)

var (
	deb         = flag.String("deb", "", "the package to install; by default one is made of .build/bin/keelson")
	transcripts = flag.String("transcripts", "", "a directory that gets each test's commands and their output")
)

// media is the directory that all machines have as /mnt. It has keelson.deb, kube-apiserver, etcd and etcdctl.
var media = filepath.Join(os.TempDir(), "media")

func TestMain(m *testing.M) {
	flag.Parse()
	prepare := fillMedia
	if os.Getenv("LAB_CGROUP") == "" {
		prepare = enterLab
	}
	if err := prepare(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	m.Run()
}

// enterLab runs this binary again, inside testdata/lab. It returns only if that fails.
func enterLab() error {
	if os.Geteuid() != 0 {
		return fmt.Errorf("these tests need root, but run as user %d", os.Geteuid())
	}
	const lab = "testdata/lab"
	return syscall.Exec(lab, append([]string{lab}, os.Args...), os.Environ())
}

func fillMedia() error {
	const script = `media=$1 deb=$2 arch=$3
		install -D -t "$media" .build/bin/{kube-apiserver,etcd,etcdctl}
		if [ -z "$deb" ]; then
			dir=$(mktemp -d)
			${GO:-go} run -tags "$(cat cmd/keelson/build-tags)" ./cmd/mangen "$dir/man" v1.0.0 0
			install -D -s .build/bin/keelson "$dir/linux-$arch/keelson"
			echo stand-in >"$dir/linux-$arch/keelson-kube"
			deploy/tools/package "$dir" v1.0.0 $arch
			deb=$(echo "$dir"/*.deb)
		fi
		cp "$deb" "$media/keelson.deb"`
	cmd := exec.Command("bash", "-euc", script, "media", media, *deb, runtime.GOARCH)
	cmd.Dir = "../.."
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("make the package: %w\n%s", err, out)
	}
	return nil
}
