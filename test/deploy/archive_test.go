//go:build image

package deploy

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// startContainerd runs a containerd with a root and a socket of its own, and returns the command that talks to it.
func startContainerd(t *testing.T) (ctr string) {
	t.Helper()
	dir := t.TempDir()
	config := fmt.Sprintf(`version = 2
root = "%[1]s/root"
state = "%[1]s/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[grpc]
address = "%[1]s/s"
`, dir)
	if err := os.WriteFile(dir+"/config.toml", []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	child.Run(t, exec.Command(launch.Binary(t, "containerd"), "--config", dir+"/config.toml", "--log-level=error"))
	ctr = launch.Binary(t, "ctr") + " --address " + dir + "/s"
	await.Until(t, "containerd's answer", func() bool { return exec.Command("sh", "-c", ctr+" version").Run() == nil })
	return ctr
}

// TestImageArchive lets containerd read an archive with all architectures. It checks the digests as it imports them.
func TestImageArchive(t *testing.T) {
	out, ctr := fakeRelease(t, fakeClone(t)), startContainerd(t)
	const name = fakeRepository + ":" + fakeVersion
	load := ctr + " images import --all-platforms --no-unpack "
	shell(t, out, load+fakeImage)
	contains(t, shell(t, out, ctr+" images list"), "\n"+name+" ", " linux/amd64,linux/arm/v7,linux/arm64,linux/riscv64 ")

	// Without the file oci-layout, containerd reads the archive as Docker does.
	shell(t, out, "cp "+fakeImage+" docker.tar && tar --delete -f docker.tar oci-layout index.json && "+load+"docker.tar")
	for _, arch := range []string{"amd64", "arm64", "armv7", "riscv64"} {
		platform := "linux/" + strings.Replace(arch, "v7", "/v7", 1)
		contains(t, shell(t, out, ctr+" images list name=="+name+"-"+arch), " "+platform+" ")
		// Each architecture has its own programs.
		shell(t, out, fmt.Sprintf("%s images export --platform %s %s.tar %s && mkdir %[3]s && tar -xf %[3]s.tar -C %[3]s", ctr, platform, arch, name))
		layer := shell(t, out, `grep -o '"Layers":\["[^"]*' `+arch+`/manifest.json | cut -d'"' -f4`)
		contains(t, shell(t, out, "tar -xzOf "+arch+"/"+strings.TrimSpace(layer)+" ./usr/local/bin/keelson"), "keelson "+strings.TrimSuffix(arch, "v7")+"\n")
	}
}

// unpackImage writes the archive of the assembled image, and lets umoci unpack it. It returns the folder with the files, which must be
// those that Docker would copy.
func unpackImage(t *testing.T, assembled string) (root string) {
	t.Helper()
	dir := t.TempDir()
	shell(t, ".", "../../deploy/tools/oci "+dir+"/image.tar "+fakeRepository+":tag "+runtime.GOARCH)
	shell(t, dir, "mkdir layout && tar -xf image.tar -C layout && "+launch.Binary(t, "umoci")+" unpack --image layout:tag bundle")
	contains(t, strings.Join(strings.Fields(shell(t, dir, "cat bundle/config.json")), ""),
		`"user":{"uid":0,"gid":0`, `"args":["/usr/local/bin/etcd"]`, `"cwd":"/var/lib/etcd/"`,
		`"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"`, `"2379/tcp,2380/tcp"`)
	root = dir + "/bundle/rootfs"
	const list = `find . -printf '%p %M %l\n' | sort && find . -type f -exec sha256sum {} + | sort`
	if got, want := shell(t, root, list), shell(t, assembled, list); got != want {
		t.Errorf("the archive has\n%swant\n%s", got, want)
	}
	return root
}
