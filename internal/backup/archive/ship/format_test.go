package ship

import (
	"encoding/json"
	"flag"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

var writeFormat = flag.String("write-format", "", "write a sample of the present format to this file")

// sample is a backup, its key, and the state at each revision.
type sample struct {
	Key     string
	Objects map[string][]byte
	States  map[int64]map[string]string
}

// Backups are stored data: each later version must read the samples. Never rewrite one.
func TestFormatsStayReadable(t *testing.T) {
	if *writeFormat != "" {
		inWorld(t, writeSample)
	}
	var s sample
	must(json.Unmarshal(got(os.ReadFile("testdata/v1.json")), &s))
	w := newWorld(t)
	w.place.objects, w.states = s.Objects, s.States
	keys := got(age.ParseIdentities(strings.NewReader(s.Key)))
	for rev := range s.States {
		w.shows(got(w.place.store(t).Open(t.Context(), archive.OpenOptions{At: archive.Moment{Revision: rev}, Identities: keys})), rev)
	}
	if len(s.States) < 10 {
		t.Errorf("the sample has %d revisions", len(s.States))
	}
}

// writeSample makes a backup that begins plain and goes on encrypted, with two bases and merged objects.
func writeSample(t *testing.T, w *world) {
	key := got(age.GenerateHybridIdentity())
	for range 2 {
		s := w.start(true)
		s.churn(5, time.Second)
		s.delete("key1")
		s.do(&pb.LeaseGrantRequest{ID: w.rev, TTL: 60})
		s.compact()
		synctest.Sleep(time.Minute)
		s.churn(1, time.Second)
		s.stop()
		w.opts.Recipients = []age.Recipient{key.Recipient()}
	}
	must(os.WriteFile(*writeFormat, got(json.Marshal(sample{key.String(), w.place.objects, w.states})), 0o644))
}
