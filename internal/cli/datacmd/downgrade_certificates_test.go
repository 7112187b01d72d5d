package datacmd

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func TestWarningOfCertificates(t *testing.T) {
	for _, puts := range []bool{false, true} {
		b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{Certificates: []string{"a", "a"}, CertificateInPuts: puts},
			[]any{&pb.PutRequest{Key: []byte("k")}, &pb.DeleteRangeRequest{Key: []byte("k")}})
		log := memory.NewStore().Open()
		if err := log.Append(t.Context(), drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Entries: b.Entries()}); err != nil {
			t.Fatal(err)
		}
		var stderr strings.Builder
		err := warnOfCertificates(t.Context(), &command.Program{Stderr: &stderr}, log)
		if err != nil || strings.Contains(stderr.String(), "--history-certificate-names") != puts {
			t.Errorf("names in puts %t: got %q, %v", puts, stderr.String(), err)
		}
	}
}
