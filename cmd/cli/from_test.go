package cli

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// everySource returns the flags for each kind of source, and a snapshot. All have the same store, with a lease, a user and a quota.
// Its last change, revision 4, is a deletion.
func everySource(t *testing.T) (sources map[string]string, file string) {
	place, file := t.TempDir(), newPath(t)
	c, stop := serveBackedUp(t, t.TempDir(), place)
	nt.AwaitBackup(t, place, 1)
	lease := nt.Must[*clientv3.LeaseGrantResponse](t)(c.Grant(t.Context(), 3600))
	_, err := c.UserAddWithOptions(t.Context(), "alice", "", &clientv3.UserAddOptions{NoPassword: true})
	assert.OK(t, err)
	etcdtest.Create(t, c, "app/web", "replicas=1", clientv3.WithLease(lease.ID))
	mustRun(t, endpointEnviron(c.Endpoints()[0]), "quota set app/ --keys 77", "put app/old v", "del app/old", "snapshot save "+file)
	nt.AwaitBackup(t, place, 4)
	assert.OK(t, stop())

	key, identity := keyFile(t)
	sealed := filtered(t, contents(t, file), func(w io.Writer) io.WriteCloser { return nt.Must[io.WriteCloser](t)(age.Encrypt(w, key.Recipient())) })
	snapshots := t.TempDir()
	addScheduled(t, snapshots, destination.Snapshot{Revision: 2}, nil)
	addScheduled(t, snapshots, destination.Snapshot{Revision: 4}, contents(t, file))
	return map[string]string{
		"file":          file,
		"gzip":          tempFile(t, gzipOf(t, file)),
		"encrypted":     tempFile(t, sealed) + " --backup-identity-file=" + identity,
		"continuous":    place,
		"snapshots":     snapshots,
		"s3 continuous": "s3://bucket/shop" + serveAsBucket(t, place, ""),
		"s3 snapshots":  "s3://bucket/shop/" + serveAsBucket(t, snapshots, ""),
		"s3 object":     "s3://bucket/shop/new" + serveAsBucket(t, filepath.Dir(file), "nothing"),
	}, file
}

// wantWholeStore checks that a server has the store of everySource, and returns its revision. quotas is a part of their list.
func wantWholeStore(t *testing.T, flags, quotas string) int64 {
	t.Helper()
	flags += " --dial-timeout=1m"
	conn, _, err := client(t, nil, strings.Fields(flags)...).Connect(t.Context())
	assert.OK(t, err)
	defer conn.Close()
	r := nt.Must[*pb.RangeResponse](t)(pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
	if len(r.Kvs) != 1 || string(r.Kvs[0].Value) != "replicas=1" || r.Kvs[0].ModRevision != 2 {
		t.Fatalf("the store has %v", r)
	}
	lease, err := pb.NewLeaseClient(conn).LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: r.Kvs[0].Lease})
	assert.OK(t, err)
	assert.Equal(t, lease.GrantedTTL, 3600)
	_, err = pb.NewAuthClient(conn).UserGet(t.Context(), &pb.AuthUserGetRequest{Name: "alice"})
	assert.OK(t, err)
	runLine(t, 0, quotas, "quota list %s", flags)
	return r.Header.Revision
}

func TestEveryReaderTakesEverySource(t *testing.T) {
	slow.Test(t)
	sources, file := everySource(t)
	damaged, live := newPath(t), newPath(t)
	mustRun(t, nil, "snapshot restore "+file+" --data-dir "+damaged, "snapshot restore "+file+" --data-dir "+live)
	changeByte(t, damaged)
	url, _ := serveWith(t, "--data-dir="+live)
	host := startHost(t)
	host.create("red")
	red := fmt.Sprintf("--endpoints=%s --insecure-skip-tls-verify --cert=%s/red.pem --key=%[2]s/red.pem", host.url, host.dir)
	hosted := int64(4)
	revisionIn := func(t *testing.T, dir string) int64 {
		url, _ := serveWith(t, "--data-dir="+dir)
		return wantWholeStore(t, "--endpoints="+url, " 77 ")
	}
	readers := map[string]func(t *testing.T, from string){
		"restore": func(t *testing.T, from string) {
			dir := newPath(t)
			expectOutput(t, 0, "restore --dry-run --data-dir "+dir+" --from "+from, "would restore revision 4", "1 key, 1 lease", "would be at about revision")
			_, err := os.Stat(dir)
			assert.Equal(t, os.IsNotExist(err), true)
			runLine(t, 0, "Restored revision 4", "restore --data-dir %s --from %s", dir, from)
			assert.Equal(t, revisionIn(t, dir) > 4+lineage.RestoreDistance, true)
		},
		"at": func(t *testing.T, from string) {
			_, flags, _ := startAt(t, nil, strings.Fields("--from "+from)...)
			assert.Equal(t, wantWholeStore(t, strings.Join(flags, " "), "no quotas"), 4) // at lifts them
		},
		"history": func(t *testing.T, from string) {
			assert.Equal(t, len(lines(runLine(t, 0, "app/old", "history app/ -w json --from %s", from).stdout)), 3)
		},
		"rewind": func(t *testing.T, from string) {
			mustRun(t, endpointEnviron(url), "del app/ --prefix", "rewind app/ --to 3 --apply --from "+from)
			wantKeys(t, endpointEnviron(url), "app/", "app/old v app/web replicas=1")
		},
		"repair": func(t *testing.T, from string) {
			dir := copyOfDir(t, damaged)
			runLine(t, 0, `"loses_data":false`, "repair --apply -w json --data-dir %s --from %s", dir, from)
			revisionIn(t, dir)
		},
		"migrate": func(t *testing.T, from string) {
			dir := newPath(t)
			runLine(t, 0, "equal", "migrate --to dir:%s --from %s", dir, from)
			assert.Equal(t, revisionIn(t, dir) > 4+lineage.RestoreDistance, true)
		},
		"store restore": func(t *testing.T, from string) {
			runLine(t, 0, "1 key, 1 lease", "store restore red --dial-timeout=1m --data-dir %s --from %s", host.dir, from)
			before := hosted
			if hosted = wantWholeStore(t, red, " 77 "); hosted < before+lineage.RestoreDistance {
				t.Errorf("revision %d follows %d", hosted, before)
			}
		},
	}
	for reader, read := range readers {
		for kind, from := range sources {
			t.Run(reader+"/"+kind, func(t *testing.T) { read(t, from) })
		}
	}
}

func TestFromRefusesToGuess(t *testing.T) {
	file := snapshotFile(t, 3, plain())
	placeOf := func(all ...destination.Snapshot) string {
		place := t.TempDir()
		for _, b := range all {
			addScheduled(t, place, b, contents(t, file))
		}
		return place
	}
	last := destination.Snapshot{Revision: 4}
	for _, c := range []struct {
		from string
		code int
		says string
	}{
		{placeOf(), 1, "no continuous backup"},
		{placeOf(destination.Snapshot{Cluster: 7, Revision: 2}, last), 1, "the clusters 7 and 0. Give one file as --from"},
		{placeOf(destination.Snapshot{Revision: 9}, last), 1, "lacks writes"},
		{placeOf(destination.Snapshot{Revision: 3, Mark: destination.Buried}, last), 1, "lacks writes"},
		{placeOf(destination.Snapshot{Revision: 4, Mark: destination.Accepted}), 1, "was accepted"},
		{placeOf(last) + " --timeline 1", 1, "no continuous backup"},
		{placeOf(last) + " --to 1h", 2, "has no times"},
		{file + " --to 3", 1, "has only the keys"},
		{file + " --timeline 1", 2, "is for a continuous backup"},
		{store(t), 1, "is a data directory"},
		{"gs://bucket/shop", 2, "is not a source"},
	} {
		runLine(t, c.code, c.says, "restore --data-dir %s --from %s", newPath(t), c.from)
	}
}

// TestOldDataAreNotTakenForTheNewest uses places that have both kinds of backups.
func TestOldDataAreNotTakenForTheNewest(t *testing.T) {
	place := backupOfThreeKeys(t)
	addScheduled(t, place, destination.Snapshot{Revision: 2}, contents(t, snapshotFile(t, 1, plain())))
	for _, line := range []string{"restore --dry-run", "history k", "migrate --dry-run --to dir:" + newPath(t)} {
		wantOutput(t, []string{"KEELSON_BACKUP_STORE=abcdef"}, line+" --from "+place, 1, "which holds")
	}
	addScheduled(t, place, destination.Snapshot{Revision: 9}, nil)
	const newer = "is newer than the continuous backup"
	for line, code := range map[string]int{
		"restore --dry-run":                                              1,
		"migrate --to dir:" + newPath(t):                                 1,
		"store restore red --data-dir " + t.TempDir():                    1,
		"rewind k --to latest --other-store --endpoints " + serveKeys(t): 0,
		"at --listen-client-urls unix://" + newPath(t) + "/socket":       1, // it warns, and then cannot listen
	} {
		wantOutput(t, nil, line+" --from "+place, code, newer)
	}
}

func TestSecretInBucketURLIsNotPrinted(t *testing.T) {
	bucket := serveAsBucket(t, t.TempDir(), "")
	for _, line := range []string{"restore --dry-run --from", "backup list --from", "snapshot status", "migrate --to dir:" + newPath(t) + " --from", "migrate --from " + snapshotFile(t, 1, plain()) + " --to"} {
		for _, url := range []string{"s3://me:hunter2@bucket/shop", "s3://me:hunter2/x@bucket", "S3://me:hunter2@bucket/shop"} {
			if got := run(t, nil, strings.Fields(line+" "+url+bucket)...); got.code != 2 || strings.Contains(got.stderr, "hunter2") {
				t.Errorf("%s %s: %+v", line, url, got)
			}
		}
	}
}

func TestCredentialsListOnlyTheContinuousBackup(t *testing.T) {
	place := "s3://bucket/shop" + serveAsBucket(t, backupOfThreeKeys(t), "shop/continuous/")
	runLine(t, 0, "only the continuous backup is checked", "backup verify --from %s", place)
	runLine(t, 1, "AccessDenied", "backup verify --snapshots-only --from %s", place)
	runLine(t, 0, "timeline", "backup list --from %s", place)
	const warning = "A snapshot may be newer"
	runLine(t, 0, warning, "restore --data-dir %s --from %s", newPath(t), place)
	url, log := serveWith(t, "--restore-if-empty --backup-to "+place)
	wantKeys(t, endpointEnviron(url), "k4", "k4 v")
	assert.Equal(t, strings.Contains(log.String(), warning), true)
}
