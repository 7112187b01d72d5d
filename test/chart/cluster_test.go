//go:build chart

package chart

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/s3"
)

const (
	scaleAdvice   = `helm upgrade --set replicas=N`
	recoverAdvice = `kubectl exec (\S+) --namespace=\S+ -- keelson member recover`
	// restored is below every revision after a restore or a recovery.
	restored = 1_000_000_000
)

func replicas(n int) string { return fmt.Sprint("--set=replicas=", n) }

func (r *release) scale(n int) {
	r.kubectl("scale", "statefulset", r.service, fmt.Sprint("--replicas=", n))
}

// force returns the flag that Helm 4 needs to take the number of pods back from kubectl scale.
func (r *release) force() []string {
	if strings.HasPrefix(r.must(run(r.t.Context(), "", "helm", "version", "--short")), "v3.") {
		return nil
	}
	return []string{"--force-conflicts"}
}

func (r *release) secret(name string, pairs ...string) {
	args := []string{"create", "secret", "generic", name}
	for _, pair := range pairs {
		args = append(args, "--from-literal="+pair)
	}
	r.kubectl(args...)
}

func (r *release) certificates() string {
	return r.kubectl("get", "secrets", "--field-selector=type=kubernetes.io/tls", "-ojsonpath={.items[*].data}")
}

// TestResize changes the size in both directions. The volumes of removed members stay.
func TestResize(t *testing.T) {
	r := newRelease(t, 5)
	r.helm("install", replicas(1))
	r.startLoad(r.put)
	r.settled("install", 1)
	certificates := r.certificates()

	for _, size := range []int{3, 5} {
		r.scale(size)
		r.awaitAdvice(r.member(size-2), scaleAdvice)
		r.awaitAdvice(r.member(size-1), scaleAdvice)
		r.helm("upgrade", replicas(size), "--wait")
		r.settled(fmt.Sprint("upgrade to ", size), size)
	}
	for _, size := range []int{3, 1, 3} {
		r.helm("upgrade", append(r.force(), replicas(size))...)
		r.settled(fmt.Sprint("upgrade to ", size), size)
	}
	r.helm("rollback", "--wait")
	r.settled("rollback to 1", 1)
	if got := r.certificates(); got != certificates || got == "" {
		t.Error("the certificates have changed, or there are none")
	}
}

// TestLosses deletes pods and volumes of an open release.
func TestLosses(t *testing.T) {
	r := newRelease(t, 3)
	all := []string{r.member(0), r.member(1), r.member(2)}
	r.helm("install")
	r.startLoad(r.put)
	r.settled("install", 3)
	r.helm("test")

	r.deletePods(all)
	r.settled("all pods deleted", 3)

	const smaller = "--set=persistence.size=1Gi"
	r.refused("delete statefulset keelson --cascade=orphan", r.tryHelm("upgrade", smaller))
	r.kubectl("delete", "statefulset", name, "--cascade=orphan")
	r.helm("upgrade", smaller)

	// The first member is the one that could found a second cluster.
	began := time.Now()
	r.deleteClaims(all[0])
	r.deletePods(all[:1])
	r.awaitReady(3)
	r.logf("a lost volume was healed in %.0f s", time.Since(began).Seconds())
	r.settled("one volume lost", 3)
	if size := r.kubectl("get", "pvc", "store-"+all[0], "-ojsonpath={.spec.resources.requests.storage}"); size != "1Gi" {
		t.Errorf("the new claim has the size %s, want 1Gi", size)
	}

	safe := r.load.progress(r)
	if lost := r.missing(all[2], safe); len(lost) > 0 {
		t.Fatalf("the survivor lacks %q", lost)
	}
	r.deleteClaims(all[:2]...)
	r.deletePods(all)
	for _, pod := range all {
		if named := r.awaitAdvice(pod, recoverAdvice)[1]; named != all[2] {
			t.Fatalf("%s advises to recover %s, but only %s has data", pod, named, all[2])
		}
	}
	if out, err := r.exec(all[0], "keelson", "member", "recover"); err == nil {
		t.Fatalf("an empty member recovers: %s", out)
	}
	r.must(r.exec(all[2], "keelson", "member", "recover"))
	r.awaitReady(3)
	r.forgive(safe)
	r.settled("two volumes lost", 3)
}

// TestMistakes does what an operator should not do, and repairs it with helm.
func TestMistakes(t *testing.T) {
	r := newRelease(t, 3)
	r.helm("install", "--wait")
	r.startLoad(r.put)
	r.settled("install", 3)

	r.refused("peerTLS.enabled=true, which cannot change", r.tryHelm("upgrade", "--set=peerTLS.enabled=false"))
	r.refused("storage=volumes, which cannot change", r.tryHelm("upgrade", "--set=postgres.existingSecret=db"))
	r.refused("name=keelson, which cannot change", r.tryHelm("upgrade", "--set=fullnameOverride=other"))
	r.refused("cannot change together", r.tryHelm("upgrade", replicas(1), "--set=clientTLS.enabled=true"))
	r.refused("migrate.from needs a new release", r.tryHelm("upgrade", "--set=migrate.from=http://old:2379"))
	r.refused("restore needs a new release", r.tryHelm("upgrade", "--set=restore.snapshot=s3://bucket/key"))
	r.refused("(?s)from 8Gi to 9Gi.*patch pvc store-keelson-0 store-keelson-1", r.tryHelm("upgrade", replicas(1), "--set=persistence.size=9Gi"))
	r.refused("persistence.storageClass from", r.tryHelm("upgrade", "--set=persistence.storageClass=other"))
	r.helm("upgrade", "--set=persistence.size=8192Mi,global.storageClass=other")
	r.settled("refusals", 3)

	r.scale(1)
	r.awaitAdvice(r.member(0), "finds no quorum")
	r.refused("pre-upgrade hooks failed", r.tryHelm("upgrade", replicas(1), "--set=resizeTimeoutSeconds=2"))
	r.helm("upgrade", r.force()...)
	r.settled("scaled back by an upgrade", 3)

	// A wrong size is what an upgrade leaves if it fails after its hook.
	r.must(r.exec(r.member(0), "keelson", "member", "resize", "1"))
	r.helm("upgrade")
	r.settled("the wanted size mended", 3)

	r.uninstall()
	r.refused("Install with replicas=3", r.tryHelm("install", replicas(1)))
	r.helm("install")
	r.settled("installed on the old volumes", 3)
}

// TestUpgrade replaces the released chart and the image, and then turns on TLS and authentication for clients.
func TestUpgrade(t *testing.T) {
	r := newRelease(t, 3)
	r.chart = releasedChart(t)
	r.helm("install")
	r.chart = chart
	reuse := []string{"helm", "-n", r.namespace, "upgrade", name, chart, "--reuse-values", "--dry-run=server"}
	_, err := run(t.Context(), "", reuse...)
	r.refused("set allowOpenAccess=true", err)
	r.must(run(t.Context(), "", append(reuse, "--set=allowOpenAccess=true")...))
	r.startLoad(r.put)
	r.settled("install", 3)

	image := "--set-string=image.tag=" + *nextTag
	r.helm("upgrade", image)
	r.settled("new image", 3)
	if images := r.kubectl("get", "pods", "-ojsonpath={.items[*].spec.containers[*].image}"); strings.Count(images, ":"+*nextTag) != 3 {
		t.Errorf("the pods run %s", images)
	}

	r.secret("root", "password="+password+"\n")
	secure := "--set=auth.existingSecret=root,clientTLS.enabled=true,clientTLS.requireCertificate=true"
	r.startLoad(r.putAsRoot)
	r.helm("upgrade", image, secure)
	r.settled("TLS and authentication", 3)
	r.helm("test")
	r.must(r.exec(r.member(0), "keelson", "member", "list", "--user=root"))
	_, err = r.exec(r.member(0), "keelson", "get", "key")
	r.refused("permission denied", err)
	r.refused("", r.request("pods/https:"+r.member(1)+":2379/proxy/version", nil, nil))
	r.awaitLog(r.member(1), "rejected connection on client endpoint.*didn't provide a certificate")
	peer := fmt.Sprintf("https://%s.%s-headless.%s.svc.cluster.local:2380", r.member(1), name, r.namespace)
	_, err = r.exec(r.member(0), "keelson", "get", "key", "--insecure-skip-tls-verify", "--endpoints="+peer)
	r.refused("", err)
	r.awaitLog(r.member(1), "rejected connection on peer endpoint.*(didn't provide a certificate|unknown authority)")

	certificates := r.certificates()
	r.helm("upgrade", image, secure, replicas(1))
	r.settled("shrunk with TLS and authentication", 1)
	if r.certificates() != certificates {
		t.Error("the certificates have changed")
	}
}

// TestBackup loses all volumes of a cluster that has an encrypted backup in a bucket.
func TestBackup(t *testing.T) {
	r := newRelease(t, 3)
	store, err := s3.Start(t.Context(), s3.Options{Binary: r.must(filepath.Abs("../../.build/bin/versitygw")), Dir: t.TempDir()})
	r.must("", err)
	t.Cleanup(func() { _ = store.Kill() })
	r.must("", store.MakeBucket(t.Context(), "backups"))
	key, err := age.GenerateHybridIdentity()
	r.must("", err)
	r.secret("s3", "AWS_ACCESS_KEY_ID="+s3.AccessKey, "AWS_SECRET_ACCESS_KEY="+s3.SecretKey)
	r.secret("age", "identity="+key.String())
	endpoint := r.expose(store.URL())
	r.helm("install", "--set=backup.s3.bucket=backups,backup.s3.existingSecret=s3,backup.s3.region="+s3.Region,
		"--set=backup.s3.endpoint="+endpoint,
		"--set=backup.interval=1s,backup.identitySecret=age,backup.recipients[0]="+key.Recipient().String())
	r.startLoad(r.put)
	r.settled("install", 3)

	all := []string{r.member(0), r.member(1), r.member(2)}
	safe := r.load.progress(r)
	r.awaitBackup("--from=s3://backups/"+r.namespace+"/"+name, "--backup-s3-endpoint="+endpoint, "--backup-s3-region="+s3.Region)
	r.deleteClaims(all...)
	r.deletePods(all, "--now")
	r.awaitReady(3)
	r.forgive(safe)
	r.settled("all volumes lost", 3)
	if got := r.revision(); got < restored {
		t.Errorf("the revision is %d, so nothing was restored", got)
	}
}

func (r *release) revision() int64 {
	var answer struct {
		Header struct {
			Revision int64 `json:",string"`
		}
	}
	r.until("the revision", func() error {
		return r.request("services/"+r.service+":2379/proxy/v3/kv/range", map[string][]byte{"key": []byte("key")}, &answer)
	})
	return answer.Header.Revision
}

// awaitBackup waits until the backup has the store's present revision.
func (r *release) awaitBackup(place ...string) {
	revision := r.revision()
	r.until(fmt.Sprint("the backup of revision ", revision), func() error {
		out, err := r.exec(r.member(0), append([]string{"keelson", "backup", "list"}, place...)...)
		if m := regexp.MustCompile(`to revision (\d+)`).FindStringSubmatch(out); m != nil {
			if safe, _ := strconv.ParseInt(m[1], 10, 64); safe >= revision {
				return nil
			}
		}
		return fmt.Errorf("the list is %q; error %v", out, err)
	})
}

// TestPostgres runs equal servers with a Secret like CloudNativePG's.
func TestPostgres(t *testing.T) {
	r := newRelease(t, 0)
	r.secret("db-app", "uri="+r.expose(pg.Database(t, pg.Run(t, pg.Options{}), "app")), "username=app")
	const database = "--set=postgres.existingSecret=db-app"
	r.helm("install", database, replicas(2))
	r.startLoad(r.put)
	r.settled("install", 2)
	r.helm("test")
	r.helm("upgrade", database, replicas(4), "--set-string=image.tag="+*nextTag)
	r.settled("new image and size", 4)
	r.refused("storage=Postgres, which cannot change", r.tryHelm("upgrade"))
}

// oldEtcd stands in for Bitnami's chart, under the names of a release "my". Its parameter is the image.
const oldEtcd = `
apiVersion: v1
kind: Service
metadata: {name: my-etcd, labels: {app: old}}
spec:
  selector: {app: old}
  ports: [{name: client, port: 2379}]
---
apiVersion: v1
kind: Pod
metadata: {name: my-etcd-0, labels: {app: old}}
spec:
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 1001, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: etcd
      image: %q
      command: [etcd, --data-dir=/tmp/data, --listen-client-urls=http://0.0.0.0:2379, --advertise-client-urls=http://my-etcd:2379]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
`

// TestMigrate follows the guide's steps from Bitnami's chart.
func TestMigrate(t *testing.T) {
	r := newRelease(t, 3)
	r.service = "my-etcd"
	r.must(run(t.Context(), fmt.Sprintf(oldEtcd, *etcdImage), "kubectl", "-n", r.namespace, "create", "-f-"))
	r.startLoad(r.put)
	first := r.load.progress(r)[0]
	for _, command := range []string{
		"role add app", "role grant-permission app read --prefix " + prefix, "user add app:word", "user grant-role app app",
	} {
		r.must(r.exec(r.member(0), append([]string{"etcdctl"}, strings.Fields(command)...)...))
	}
	r.must(r.exec(r.member(0), "etcdctl", "user", "add", "root", "--new-user-password="+password))
	r.load.stop()
	r.must(r.exec(r.member(0), "etcdctl", "auth", "enable"))
	// describe returns a key with its revisions, as the user app sees it.
	describe := func() string {
		var answer struct{ Kvs json.RawMessage }
		out := r.must(r.exec(r.member(0), "etcdctl", "get", first, "-wjson", "--user=app:word"))
		r.must("", json.Unmarshal([]byte(out), &answer))
		return string(answer.Kvs)
	}
	before := describe()

	r.secret("root", "password="+password)
	const values = "--set=fullnameOverride=my-etcd,auth.existingSecret=root"
	r.helm("install", values, "--set=migrate.from=http://my-etcd:2379", "--wait", "--wait-for-jobs")
	if log := r.kubectl("logs", "job/my-etcd-migrate"); !strings.Contains(log, "equal: ") {
		t.Errorf("the Job's log is %s", log)
	}
	r.kubectl("delete", "service,pod", "--selector=app=old")
	r.helm("upgrade", values)
	r.startLoad(r.putAsRoot)
	r.settled("migrated", 3)
	if after := describe(); after != before || !strings.Contains(after, "mod_revision") {
		t.Errorf("the key was %s, and is %s", before, after)
	}
}
