//go:build machines

package machines

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

const (
	// clientDir has kube-apiserver's files for Keelson, on its own machine and on the member that issues them.
	clientDir = "/etc/kubernetes/keelson"

	configMaps = "/api/v1/namespaces/default/configmaps"
	writePause = 50 * time.Millisecond
)

// An apiserver is a kube-apiserver on a machine of its own, and a client that creates ConfigMaps without end.
type apiserver struct {
	*machine
	client *http.Client
	flags  []string // those for Keelson, as keelson cert issue has printed them

	writing sync.Mutex // held during each write, and while the writes are paused

	mu           sync.Mutex
	acknowledged []string // the names of the ConfigMaps
	failures     []error  // since the last checkpoint
}

// startAPIServer issues a certificate on a member, and starts kube-apiserver and the writes.
func startAPIServer(member *machine) *apiserver {
	member.t.Helper()
	k := &apiserver{machine: member.boot("kube", 100)}
	ca := testcert.NewDir(k.t, k.path("/tmp"))
	ca.Issue("apiserver", k.addr())
	admin := ca.CA.Client("admin", func(c *testcert.Cert) { c.Subject.Organization = []string{"system:masters"} })
	k.client = &http.Client{Timeout: 20 * time.Second, Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: ca.CA.Pool(), Certificates: []tls.Certificate{admin.TLS()}},
	}}
	k.start(k.issue(member))

	var writer sync.WaitGroup
	writer.Go(func() { k.write(k.t.Context()) })
	k.t.Cleanup(writer.Wait)
	return k
}

var etcdFlag = regexp.MustCompile(`--etcd-(servers|cafile|certfile|keyfile)=\S+`)

// issue runs keelson cert issue on a member, and copies the files. It returns the flags that the command has printed for kube-apiserver.
func (k *apiserver) issue(member *machine) []string {
	k.t.Helper()
	flags := etcdFlag.FindAllString(member.run("keelson cert issue apiserver --out "+clientDir), -1)
	if len(flags) != 4 {
		k.t.Fatalf("got the flags %q, want the servers and three files", flags)
	}
	k.check(os.MkdirAll(k.path(clientDir), 0o700))
	for _, name := range []string{"/ca.crt", "/client.crt", "/client.key"} {
		k.check(os.WriteFile(k.path(clientDir+name), member.read(clientDir+name), 0o600))
	}
	k.note("(%s is copied from %s to %s)", clientDir, member.name, k.name)
	return flags
}

func (k *apiserver) start(flags []string) {
	k.t.Helper()
	k.flags = flags
	k.look("systemd-run --collect --unit kube-apiserver --property KillSignal=SIGKILL /mnt/kube-apiserver " + strings.Join(flags, " ") +
		" --tls-cert-file=/tmp/apiserver.crt --tls-private-key-file=/tmp/apiserver.key --client-ca-file=/tmp/ca.crt" +
		" --service-account-key-file=/tmp/apiserver.crt --service-account-signing-key-file=/tmp/apiserver.key" +
		" --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/16")
	for _, path := range []string{"/readyz", "/api/v1/namespaces/default"} {
		k.await(path+" of kube-apiserver", func(ctx context.Context) error {
			_, err := k.request(ctx, http.MethodGet, path, "")
			return err
		})
	}
	k.note("(kube-apiserver runs with %s)", strings.Join(flags, " "))
}

// restart stops the writes and kube-apiserver, and calls meanwhile. It starts both again, with the flags that meanwhile returns.
func (k *apiserver) restart(meanwhile func() []string) {
	k.t.Helper()
	k.writing.Lock()
	defer k.writing.Unlock()
	k.look("systemctl stop kube-apiserver")
	k.note("(kube-apiserver is stopped)")
	k.start(meanwhile())
}

func (k *apiserver) request(ctx context.Context, method, path, body string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, "https://"+k.addr()+":6443"+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := k.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if response.StatusCode >= http.StatusMultipleChoices {
		return nil, fmt.Errorf("%s: %s", response.Status, content)
	}
	return content, err
}

func (k *apiserver) write(ctx context.Context) {
	for i := 0; ; i++ {
		select {
		case <-ctx.Done():
			return
		case <-time.After(writePause):
		}
		name := fmt.Sprint("write-", i)
		k.writing.Lock()
		_, err := k.request(ctx, http.MethodPost, configMaps, fmt.Sprintf(`{"metadata": {"name": %q}}`, name))
		k.mu.Lock()
		if err == nil {
			k.acknowledged = append(k.acknowledged, name)
		} else {
			k.failures = append(k.failures, fmt.Errorf("%s at %s: %w", name, time.Now().Format(time.StampMilli), err))
		}
		k.mu.Unlock()
		k.writing.Unlock()
	}
}

func (k *apiserver) results() (acknowledged []string, failures []error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.Clone(k.acknowledged), slices.Clone(k.failures)
}

// awaitWrites waits until 20 more writes in a row have succeeded.
func (k *apiserver) awaitWrites() {
	k.t.Helper()
	const streak = 20
	before, failedBefore := k.results()
	k.await("writes through kube-apiserver", func(context.Context) error {
		now, failed := k.results()
		if len(failed) > len(failedBefore) {
			before, failedBefore = now, failed
		}
		if len(now) < len(before)+streak {
			return errors.Join(fmt.Errorf("only %d in a row have succeeded", len(now)-len(before)), errors.Join(failed...))
		}
		return nil
	})
}

// checkpoint checks that writes succeed, and that kube-apiserver and each member have all acknowledged ones.
// It returns the errors of the writes that have failed since the last checkpoint.
func (k *apiserver) checkpoint(members ...*machine) error {
	k.t.Helper()
	k.awaitWrites()
	k.mu.Lock()
	acknowledged, failures := slices.Clone(k.acknowledged), k.failures
	k.failures = nil
	k.mu.Unlock()

	hasAll := func(who string, names []string) {
		k.t.Helper()
		lost := slices.DeleteFunc(slices.Clone(acknowledged), func(name string) bool { return slices.Contains(names, name) })
		if len(lost) > 0 {
			k.t.Fatalf("%s lacks %d of %d acknowledged writes: %s", who, len(lost), len(acknowledged), lost)
		}
	}
	hasAll("kube-apiserver", k.list())
	for _, m := range members {
		const prefix = "/registry/configmaps/default/"
		hasAll(m.name, strings.Fields(strings.ReplaceAll(m.look("keelson get --local --keys-only --prefix "+prefix), prefix, "")))
	}
	k.note("(all %d acknowledged writes are there; %d have failed in this step)", len(acknowledged), len(failures))
	return errors.Join(failures...)
}

// disturbed is a checkpoint after a fault, in which writes may have failed.
func (k *apiserver) disturbed(members ...*machine) {
	k.t.Helper()
	if err := k.checkpoint(members...); err != nil {
		k.t.Logf("these writes have failed, as they may:\n%v", err)
	}
}

// undisturbed is a checkpoint before which no write may have failed.
func (k *apiserver) undisturbed(members ...*machine) {
	k.t.Helper()
	if err := k.checkpoint(members...); err != nil {
		k.t.Errorf("writes have failed:\n%v", err)
	}
}

// list returns the names of the ConfigMaps. kube-apiserver takes them from its cache, so its watch must work.
func (k *apiserver) list() (names []string) {
	k.t.Helper()
	var list struct {
		Items []struct{ Metadata struct{ Name string } }
	}
	k.await("a list from kube-apiserver", func(ctx context.Context) error {
		content, err := k.request(ctx, http.MethodGet, configMaps, "")
		if err != nil {
			return err
		}
		return json.Unmarshal(content, &list)
	})
	for _, item := range list.Items {
		names = append(names, item.Metadata.Name)
	}
	return names
}
