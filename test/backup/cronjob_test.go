package backup

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// container holds the fields of a Kubernetes container that the test reads.
type container struct {
	Name         string
	Command      []string
	VolumeMounts []struct{ Name, MountPath string }
}

// TestCronJob runs the manifest's containers in order, as a kubelet does, against a server with TLS.
func TestCronJob(t *testing.T) {
	text, err := os.ReadFile("../../deploy/cronjob.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var job struct {
		Spec struct {
			JobTemplate struct {
				Spec struct {
					ActiveDeadlineSeconds int
					Template              struct {
						Spec struct {
							InitContainers, Containers []container
							Volumes                    []struct{ Name string }
						}
					}
				}
			}
		}
	}
	if err := yaml.Unmarshal(text, &job); err != nil {
		t.Fatal(err)
	}
	if job.Spec.JobTemplate.Spec.ActiveDeadlineSeconds == 0 {
		t.Error("activeDeadlineSeconds is not set: a hanging job would block all later jobs")
	}
	pod := job.Spec.JobTemplate.Spec.Template.Spec

	volumes := map[string]string{}
	for _, v := range pod.Volumes {
		volumes[v.Name] = t.TempDir()
	}
	certs, backups := volumes["certs"], volumes["backup"]
	kubeadm := testcert.NewDir(t, certs)
	kubeadm.Issue("server", "127.0.0.1")
	kubeadm.Save("healthcheck-client", kubeadm.CA.Client("healthcheck-client", testcert.Hosts("127.0.0.1")))
	server := launch.Run(t, launch.Options{Secure: true, StopAtEnd: true, Flags: []string{
		"--client-cert-auth",
		"--cert-file=" + filepath.Join(certs, "server.crt"), "--key-file=" + filepath.Join(certs, "server.key"), "--trusted-ca-file=" + filepath.Join(certs, "ca.crt"),
	}})
	old := time.Now().Add(-40 * 24 * time.Hour)
	for _, name := range []string{"etcd-backup-1-a.db", "etcd-backup-1-b.db.part", "another.db"} {
		path := filepath.Join(backups, name)
		if err := os.WriteFile(path, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(path, old, old); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(backups, "etcd-backup-2-c.db"), nil, 0o600); err != nil {
		t.Fatal(err)
	}

	const name = "etcd-backup-29402520-x7k2p"
	for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
		command := slices.Clone(c.Command)
		for i, arg := range command {
			arg = strings.ReplaceAll(arg, "$(POD_NAME)", name)
			arg = strings.ReplaceAll(arg, "127.0.0.1:2379", server.Endpoint)
			for _, m := range c.VolumeMounts {
				arg = strings.ReplaceAll(arg, m.MountPath, volumes[m.Name])
			}
			command[i] = arg
		}
		if strings.HasPrefix(command[0], "etcd") {
			command[0] = launch.Binary(t, command[0])
		}
		if out, err := exec.CommandContext(t.Context(), command[0], command[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %q: %v\n%s", c.Name, command, err, out)
		}
	}
	entries, err := os.ReadDir(backups)
	if err != nil {
		t.Fatal(err)
	}
	var left []string
	for _, e := range entries {
		left = append(left, e.Name())
	}
	if want := []string{"another.db", "etcd-backup-2-c.db", name + ".db"}; !slices.Equal(left, want) {
		t.Errorf("found %q, want %q", left, want)
	}
	f, err := etcdfile.Open(filepath.Join(backups, name+".db"), etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Error(err)
	}
}
