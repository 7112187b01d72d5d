package deploy

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/version"
	kubeadmapi "k8s.io/kubernetes/cmd/kubeadm/app/apis/kubeadm"
	"k8s.io/kubernetes/cmd/kubeadm/app/constants"
	etcdphase "k8s.io/kubernetes/cmd/kubeadm/app/phases/etcd"
	"k8s.io/kubernetes/cmd/kubeadm/app/util/config"
)

const files = "../../../deploy/kubeadm/"

// load parses a configuration as `kubeadm init --config` does, after adding the node's name and address.
func load(t *testing.T, name string) *kubeadmapi.InitConfiguration {
	t.Helper()
	content, err := os.ReadFile(files + name)
	if err != nil {
		t.Fatal(err)
	}
	// The InitConfiguration is the last document, if the file has one.
	if !strings.Contains(string(content), "kind: InitConfiguration") {
		content = append(content, "---\napiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\n"...)
	}
	const node = `
localAPIEndpoint: {advertiseAddress: 10.0.0.1}
nodeRegistration: {name: node1}
`
	c, err := config.BytesToInitConfiguration(append(content, node...), true)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// manifest returns the etcd manifest that `kubeadm init` writes with our patches.
func manifest(t *testing.T, c *kubeadmapi.InitConfiguration) string {
	t.Helper()
	dir := t.TempDir()
	err := etcdphase.CreateLocalEtcdStaticPodManifestFile(dir, files+"patches", c.NodeRegistration.Name, &c.ClusterConfiguration, &c.LocalAPIEndpoint, false)
	if err != nil {
		t.Fatal(err)
	}
	content, err := os.ReadFile(constants.GetStaticPodFilepath(constants.Etcd, dir))
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

// TestManifest checks that kubeadm makes our manifest from local.yaml and the patch.
func TestManifest(t *testing.T) {
	content, err := os.ReadFile(filepath.Join(files, "etcd.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	ours := string(content)
	for strings.HasPrefix(ours, "#") {
		_, ours, _ = strings.Cut(ours, "\n")
	}
	c := load(t, "local.yaml")
	if got := manifest(t, c); got != ours {
		t.Errorf("kubeadm writes with local.yaml:\n%s\nwe ship:\n%s", got, ours)
	}
	if c.Patches == nil || c.Patches.Directory != "/etc/kubernetes/patches" {
		t.Errorf("local.yaml names the patches %+v, want /etc/kubernetes/patches", c.Patches)
	}
	if tag := c.Etcd.Local.ImageTag; version.MustParseSemantic(tag).LessThan(version.MustParseSemantic(constants.DefaultEtcdVersion)) {
		t.Errorf("kubeadm upgrade would skip the tag %s, because its own etcd is %s", tag, constants.DefaultEtcdVersion)
	}
}

// TestExternal checks that kubeadm finds the endpoints and TLS files in external.yaml.
func TestExternal(t *testing.T) {
	c := load(t, "external.yaml")
	e := c.Etcd.External
	if c.Etcd.Local != nil || e == nil {
		t.Fatalf("kubeadm would run an etcd itself: %+v", c.Etcd)
	}
	if len(e.Endpoints) != 3 || e.CAFile == "" || e.CertFile == "" || e.KeyFile == "" {
		t.Errorf("kubeadm reads %+v, want 3 endpoints and all three TLS files", e)
	}
}
