package deploy

import (
	"path"
	"regexp"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/server/config"
)

// setUpPage returns a page of docs/set-up, without the indentation that its numbered lists add to code blocks.
func setUpPage(t *testing.T, name string) string {
	t.Helper()
	inList := regexp.MustCompile("(?ms)^   ```.*?^   ```")
	return inList.ReplaceAllStringFunc(read(t, "../docs/set-up/"+name+".md"), func(block string) string {
		return strings.ReplaceAll(block, "\n   ", "\n")
	})
}

// withoutComments returns a file of deploy/ without its comment lines.
func withoutComments(t *testing.T, name string) string {
	t.Helper()
	return regexp.MustCompile(`(?m)^#.*\n`).ReplaceAllString(read(t, name), "")
}

func decodeFile(t *testing.T, name string, into any) {
	t.Helper()
	if err := yaml.Unmarshal([]byte(read(t, name)), into); err != nil {
		t.Fatalf("%s: %v", name, err)
	}
}

// checkRestoreSource checks that the page restores the backup that the server writes.
func checkRestoreSource(t *testing.T, page, backup string) {
	t.Helper()
	if want := "keelson restore --from " + backup + " "; !strings.Contains(setUpPage(t, page), want) {
		t.Errorf("%s.md lacks %q", page, want)
	}
}

// TestDistributionPages checks that the recipes show the files of deploy/ as they are.
func TestDistributionPages(t *testing.T) {
	for _, name := range []string{
		"kubeadm/patches/etcd-keelson.yaml", "k3s/config.yaml", "k3s/single-server.yaml", "k0s/k0s.yaml", "talos/keelson.yaml",
	} {
		page, _, _ := strings.Cut(name, "/")
		if want := withoutComments(t, name); !strings.Contains(setUpPage(t, page), want) {
			t.Errorf("%s.md does not show deploy/%s:\n%s", page, name, want)
		}
	}
	section := regexp.MustCompile(`(?m)^etcd:\n(  .*\n)+`)
	got, want := section.FindString(setUpPage(t, "kubeadm")), section.FindString(read(t, "kubeadm/local.yaml"))
	if got == "" || got != want {
		t.Errorf("kubeadm.md shows\n%s\nlocal.yaml has\n%s", got, want)
	}
}

// TestDistributionKubeadm checks that the static pod's backup outlives the container.
func TestDistributionKubeadm(t *testing.T) {
	var pod struct {
		Spec struct {
			Containers []struct{ Command []string }
		}
	}
	decodeFile(t, "kubeadm/etcd.yaml", &pod)
	opts := load(t, config.Input{Args: pod.Spec.Containers[0].Command[1:]})
	// The backup is two levels below the mount point. If the disk is not mounted, its parent is missing, and the server reports that.
	disk := path.Dir(path.Dir(opts.BackupTo))
	for _, want := range []string{"mountPath: " + disk + "\n", "hostPath:\n      path: " + disk + "\n"} {
		if !strings.Contains(read(t, "kubeadm/etcd.yaml"), want) {
			t.Errorf("the backup is in %q, but etcd.yaml lacks %q", opts.BackupTo, want)
		}
	}
	checkRestoreSource(t, "kubeadm", opts.BackupTo)
}

// TestDistributionClients checks that k3s and k0s read the files that their recipes issue.
func TestDistributionClients(t *testing.T) {
	for _, name := range []string{"k3s/config.yaml", "k0s/k0s.yaml"} {
		out := regexp.MustCompile(`keelson cert issue \w+ --out ([\w/]+)`).FindStringSubmatch(setUpPage(t, path.Dir(name)))
		for _, file := range []string{"ca.crt", "client.crt", "client.key"} {
			if out == nil || !strings.Contains(withoutComments(t, name), ": "+out[1]+"/"+file+"\n") {
				t.Errorf("%s does not read %s from the directory of %q", name, file, out)
			}
		}
	}
}

// TestRecipesUseInit checks that each recipe for systemd has a backup that notices a missing mount, and needs no work on files.
func TestRecipesUseInit(t *testing.T) {
	setUp := regexp.MustCompile(`keelson init .*--backup-to (s3://|/var/backups/keelson/\w+/\w+\s)`)
	for _, page := range []string{"systemd", "two-machines", "cluster", "postgres", "k3s", "k0s"} {
		text := setUpPage(t, page)
		if !setUp.MatchString(text) {
			t.Errorf("%s.md has no keelson init with a bucket, or with a backup two levels below the mount", page)
		}
		if strings.Contains(text, "openssl") || strings.Contains(text, "chown") {
			t.Errorf("%s.md has openssl or chown", page)
		}
	}
}

// TestSettingsByHand checks that the server accepts the variables of that page.
func TestSettingsByHand(t *testing.T) {
	variables := regexp.MustCompile(`(?m)^(ETCD|KEELSON)_\w+=.*`).FindAllString(read(t, "../docs/advanced/by-hand.md"), -1)
	opts := load(t, config.Input{Environ: variables})
	if !opts.ClientTLS.ClientCertAuth || opts.PeerTLS.TrustedCAFile == opts.ClientTLS.TrustedCAFile || opts.BackupContinuous == 0 || opts.BackupKeepFor == 0 {
		t.Errorf("got %+v, want client certificates, a CA for the peers, and a continuous backup that expires", opts)
	}
}

// TestDistributionTalos checks that the server accepts the flags of the patch.
func TestDistributionTalos(t *testing.T) {
	var patch struct {
		Cluster struct {
			Etcd struct{ ExtraArgs map[string]string }
		}
	}
	decodeFile(t, "talos/keelson.yaml", &patch)
	args := []string{"--name=node1"}
	for name, value := range patch.Cluster.Etcd.ExtraArgs {
		args = append(args, "--"+name+"="+value)
	}
	if opts := load(t, config.Input{Args: args}); opts.BackupContinuous == 0 {
		t.Errorf("%q turns on no continuous backup", args)
	}
	checkRestoreSource(t, "talos", patch.Cluster.Etcd.ExtraArgs["backup-to"])
}
