package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"path"
	"regexp"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// clientLines returns a line for each kind of client. Each ends with the flag that takes the endpoint.
func clientLines(t *testing.T) []string {
	all := []string{"migrate --to snapshot:" + newPath(t) + " --from="}
	for _, line := range []string{
		"put k v", "get k", "del other", "history k", "rewind k --to 1", "size", "top -w json", "quota set k --keys 9", "quota list", "quota remove k",
		"member list", "snapshot save " + newPath(t), "backup --backup-to " + t.TempDir(),
	} {
		all = append(all, line+" --endpoints=")
	}
	return all
}

const patientDial = "ETCDCTL_DIAL_TIMEOUT=1m"

func TestEveryClientReadsThePasswordFile(t *testing.T) {
	slow.Test(t)
	socket := "unix://" + shortdir.New(t) + "/s"
	serveWith(t, "--bcrypt-cost=4 --listen-client-urls="+socket)
	nt.Users(t, socket)
	with := func(password string) []string {
		return []string{patientDial, "ETCDCTL_USER=root", "ETCDCTL_PASSWORD_FILE=" + tempFile(t, []byte(password))}
	}
	for _, line := range append(clientLines(t), "watch k --endpoints=") {
		wantOutput(t, with("wrong"), line+socket, 1, "authentication failed")
	}
	for _, line := range clientLines(t) {
		wantOutput(t, with("root\r\n"), line+socket, 0, "")
	}
}

// timedOut matches the errors of a time limit. A server that knows the deadline may be the first to end the stream.
var timedOut = regexp.MustCompile(`--command-timeout|deadline exceeded|RST_STREAM`)

func TestEveryClientObeysTheCommandTimeout(t *testing.T) {
	// This server answers only the calls that a connection begins with.
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); path.Base(method) {
		case "Status":
			return stream.SendMsg(&pb.StatusResponse{Leader: 1})
		case "Ping", "MemberList":
			return stream.SendMsg(new(pb.MemberListResponse)) // an empty message fits both
		}
		<-stream.Context().Done()
		return stream.Context().Err()
	}))
	socket := shortdir.New(t) + "/s"
	listener := nt.Must[net.Listener](t)(net.Listen("unix", socket))
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()
	context.AfterFunc(nt.Patient(t), server.Stop)
	all := []string{"store list --admin-socket=", "migrate --to store:red --from " + snapshotFile(t, 1, plain()) + " --admin-socket="}
	for _, line := range append(clientLines(t), "watch k --endpoints=") {
		all = append(all, line+"unix://")
	}
	for _, line := range all {
		if got := run(t, []string{patientDial}, strings.Fields(line+socket+" --command-timeout=20ms")...); got.code != 1 || !timedOut.MatchString(got.stderr) {
			t.Fatalf("%s: %+v", line, got)
		}
		wantOutput(t, []string{patientDial}, line+socket+" --command-timeout=-1s", 2, "--command-timeout")
	}
}

func TestEveryClientSaysThatThePortWantsTLS(t *testing.T) {
	pair, _ := nt.CertificateOf(t, "server")
	address, socket := ports.Address(t), shortdir.New(t)+"/s"
	serveWith(t, fmt.Sprintf("--listen-client-urls=https://%s,unixs://%s --cert-file=%s --key-file=%[3]s --trusted-ca-file=%[3]s", address, socket, pair))
	for _, endpoint := range []string{"http://" + address, "unix://" + socket, strings.Replace(startHost(t).url, "https", "http", 1)} {
		for _, line := range append(clientLines(t), "watch k --endpoints=") {
			wantOutput(t, []string{patientDial}, line+endpoint, 1, "the port requires TLS")
		}
	}
	wantOutput(t, []string{patientDial}, "get k --endpoints=unix://"+socket+"2", 1, "no such file")
}

func TestOutputIsJSONOrATable(t *testing.T) {
	s, file := newShipped(t), snapshotFile(t, 1, plain())
	all := []string{"version", "snapshot status " + file, "restore --dry-run --from " + file, "backup list --from " + s.frozen(), "backup verify --from " + s.frozen()}
	for _, line := range clientLines(t) {
		all = append(all, line+"http://"+s.endpoint)
	}
	for _, line := range all {
		got := runLine(t, 0, "{", "%s -w json", line)
		for d := json.NewDecoder(strings.NewReader(got.stdout)); d.More(); {
			if err := d.Decode(new(any)); err != nil {
				t.Fatalf("%s: %v in %s", line, err, got.stdout)
			}
		}
		wantOutput(t, nil, line+" -w xml", 2, "json")
	}
	environ := endpointEnviron(s.endpoint)
	mustRun(t, environ, "quota set k --keys 9")
	for line, column := range map[string]string{
		"get k": "VALUE", "history k": "REVISION", "size": "KEYS", "quota list": "LIMIT", "member list": "ROLE", "backup list --from " + s.place: "KIND",
	} {
		wantOutput(t, environ, line+" -w table", 0, column)
	}
}

func TestDryRunsOfDelAcceptAndRestore(t *testing.T) {
	environ := endpointEnviron(serveKeys(t))
	mustRun(t, environ, "put a1 v", "put a2 v", "put b v")
	wantOutput(t, environ, "del a --prefix --dry-run", 0, "a1\na2\nThis would delete 2 keys")
	wantOutput(t, environ, "del b --dry-run -w json", 0, `"count":1`)
	wantKeys(t, environ, "", "a1 v a2 v b v")

	place, dir := backupOfThreeKeys(t), newPath(t)
	mustRun(t, nil, "restore --to 2 --from "+place+" --data-dir "+dir)
	c, stop := serveBackedUp(t, dir, place)
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "in timeline 2", "v"))
	assert.OK(t, stop())
	newer := addScheduled(t, place, destination.Snapshot{Revision: 99}, nil)
	before := fmt.Sprint(namesBelow(t, place))
	runLine(t, 0, "would accept the loss of 1 snapshot", "backup accept --dry-run --from %s --snapshot %s", place, newer)
	runLine(t, 0, `"changed":false`, "backup accept --dry-run -w json --from %s --timeline 1", place)
	runLine(t, 0, " old.", "restore --dry-run --to latest --from %s", place)
	runLine(t, 0, "would be refused now", "restore --dry-run --to latest --from %s --data-dir %s", place, store(t))
	assert.Equal(t, fmt.Sprint(namesBelow(t, place)), before)
}

func TestCommandsReadTheVariableOfBackupTo(t *testing.T) {
	place := backupOfThreeKeys(t)
	bucket := serveAsBucket(t, place, "")
	for _, c := range []struct {
		environ, flags string
		code           int
		says           string
	}{
		{"KEELSON_BACKUP_TO=" + place, "", 0, "revision 4"},
		{"KEELSON_BACKUP_TO=s3://bucket/shop", bucket, 0, "revision 4"},
		{"KEELSON_BACKUP_TO=other", " --from " + place, 0, "revision 4"},
		{"KEELSON_BACKUP_TO=" + place, " --from=", 2, "must not be empty"},
		{"KEELSON_BACKUP_DIR=" + place, "", 2, "did you mean KEELSON_BACKUP_TO"},
		{"ETCD_BACKUP_DIR=" + place, " --local", 2, "give --from, or set KEELSON_BACKUP_TO"},
		{"ETCD_BACKUP_DIR=other", " --from " + place, 0, "revision 4"},
		{"KEELSON_BACKUP_S3_BUCKET=bucket", bucket, 2, "did you mean KEELSON_BACKUP_TO"},
	} {
		for _, line := range []string{"restore --dry-run", "backup list", "backup verify"} {
			wantOutput(t, strings.Fields(c.environ), line+c.flags, c.code, c.says)
		}
	}
}
