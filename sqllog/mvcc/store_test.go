package mvcc

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// testStore is an index with its log. The server itself sends all requests.
type testStore struct {
	*Index
	log *testLog
}

var errDisk = errors.New("the disk fails")

func storeAfter(t *testing.T, requests ...any) *testStore {
	t.Helper()
	s := &testStore{NewIndex(), newTestLog()}
	s.must(t, requests...)
	return s
}

func (s *testStore) askWith(values Values, request any) Result {
	b, results := Evaluate(s.Index, Env{Values: values, Callers: []*Caller{ServerItself}}, []any{request})
	s.Index = b.Index(s.log.append(b.Entries()))
	return results[0]
}

func (s *testStore) ask(request any) Result { return s.askWith(s.log.values, request) }

func (s *testStore) do(request any) error { return s.ask(request).Err }

func (s *testStore) must(t *testing.T, requests ...any) {
	t.Helper()
	for _, r := range requests {
		if err := s.do(r); err != nil {
			t.Fatalf("%+v: %v", r, err)
		}
	}
}

// restarted scrubs the log, and returns the index that a server would load from it.
func (s *testStore) restarted(t *testing.T) *Index {
	t.Helper()
	s.must(t, &Barrier{}) // the last entry of a log is never scrubbed
	var freed []int64
	s.Index, freed = pruneAll(s.Index, 100)
	s.log.scrub(freed)
	return s.log.load(t)
}

// barriers counts the log's barriers of one sort.
func (s *testStore) barriers(meta byte) (n int) {
	for _, e := range s.log.entries {
		if e.Kind == KindBarrier && e.Meta[0] == meta {
			n++
		}
	}
	return n
}

func failingValues([]int64) ([][]byte, error) { return nil, errDisk }

func putValue(key, value string) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
}

func alarmOn(kind pb.AlarmType, member uint64) *pb.AlarmRequest {
	return &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: kind, MemberID: member}
}

func assertIs(t *testing.T, got, want error) {
	t.Helper()
	if want == nil {
		assert.OK(t, got)
	} else if !errors.Is(got, want) {
		t.Fatalf("the error is %v, want %v", got, want)
	}
}
