package load

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Each load of Objects returns all its figures on etcd, and the loads on the store of 8 kB fill it only once.
func TestObjects(t *testing.T) {
	t.Parallel()
	shared := t.TempDir()
	witness := filepath.Join(shared, "objects", "witness") // a second fill would delete it
	for i, l := range Objects() {
		r := etcdCluster(t)
		r.Spec.Raft, r.Spec.Processes, r.Scale, r.Shared = false, 1, 0.001, shared
		figures, err := l.Do(t.Context(), r)
		if err != nil {
			t.Fatalf("%s: %v", l.Name, err)
		}
		for _, m := range l.Measures {
			if figures[m.ID] <= 0 {
				t.Errorf("%s = %v, want > 0", m.ID, figures[m.ID])
			}
		}
		if _, err := os.Stat(r.LogFile + "-3"); (err == nil) != (l.Name == "create-leader") {
			t.Errorf("%s: the log of a third member: %v", l.Name, err)
		}
		if i == 0 {
			if err := os.WriteFile(witness, nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, err := os.Stat(witness); err != nil {
		t.Errorf("the store was filled again: %v", err)
	}
}

// The null server forgets the store when it stops.
func TestObjectsDetectLostData(t *testing.T) {
	for _, l := range Objects()[:4] {
		r := nullRun(t)
		r.Scale, r.Shared = 0.001, t.TempDir()
		if _, err := l.Do(t.Context(), r); !errors.Is(err, ErrWrong) {
			t.Errorf("%s on a server that forgot its keys: %v, want ErrWrong", l.Name, err)
		}
	}
}

func TestScanChecksPages(t *testing.T) {
	values := NewValues()
	object := func(i int) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: []byte(objects.key(i)), ModRevision: 7, Value: []byte(values.at(i, 0, objectSize))}
	}
	// read scans the first page, with three objects, of a list of three namespaces with two objects each.
	read := func(spoil func(*pb.RangeResponse), cut int) error {
		sent := &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 9}, Count: 6, More: true,
			Kvs: []*mvccpb.KeyValue{object(0), object(objects.namespaces), object(1)},
		}
		spoil(sent)
		data, err := proto.Marshal(sent)
		if err != nil {
			t.Fatal(err)
		}
		var frames mem.BufferSlice
		for frame := range slices.Chunk(data[:len(data)-cut], 999) {
			frames = append(frames, mem.SliceBuffer(frame))
		}
		s, got := &scan{values: values, each: 2, end: 6}, &pb.RangeResponse{}
		if err := s.Unmarshal(frames, got); err != nil {
			return err
		}
		if revision := got.GetHeader().GetRevision(); revision != 9 {
			t.Errorf("the header has revision %d, want 9", revision)
		}
		return s.checkPage(got, 0, 3)
	}
	if err := read(func(*pb.RangeResponse) {}, 0); err != nil {
		t.Errorf("a right page: %v", err)
	}
	if err := read(func(*pb.RangeResponse) {}, 100); !errors.Is(err, ErrWrong) {
		t.Errorf("a page without its end: %v, want ErrWrong", err)
	}
	for name, spoil := range map[string]func(*pb.RangeResponse){
		"empty":           func(r *pb.RangeResponse) { r.Kvs = nil },
		"one short":       func(r *pb.RangeResponse) { r.Kvs = r.Kvs[:2] },
		"over the limit":  func(r *pb.RangeResponse) { r.Kvs = append(r.Kvs, object(objects.namespaces+1)) },
		"a wrong count":   func(r *pb.RangeResponse) { r.Count-- },
		"no more":         func(r *pb.RangeResponse) { r.More = false },
		"out of order":    func(r *pb.RangeResponse) { r.Kvs[1], r.Kvs[2] = r.Kvs[2], r.Kvs[1] },
		"another key":     func(r *pb.RangeResponse) { r.Kvs[1].Key[3]++ },
		"a value missing": func(r *pb.RangeResponse) { r.Kvs[1].Value = nil },
		"a wrong byte":    func(r *pb.RangeResponse) { r.Kvs[2].Value[objectSize-1]++ },
	} {
		if err := read(spoil, 0); !errors.Is(err, ErrWrong) {
			t.Errorf("%s: %v, want ErrWrong", name, err)
		}
	}
}

func TestOldWatchesAreChecked(t *testing.T) {
	type events = []*clientv3.Event
	h := &history{values: NewValues(), revs: [][oldVersions]int64{{2, 4, 6, 8, 10, 12}}}
	follow := func(spoil func(events) events) error {
		var all events
		for version, rev := range h.revs[0] {
			ev := event(0, rev, 0)
			ev.Kv.Value = []byte(h.values.at(0, version, valueSize))
			all = append(all, ev)
		}
		all = spoil(all)
		responses := make(chan clientv3.WatchResponse, 2)
		responses <- clientv3.WatchResponse{Events: all[:2]}
		responses <- clientv3.WatchResponse{Events: all[2:]}
		close(responses)
		return h.follow(t.Context(), responses, 0)
	}
	if err := follow(func(e events) events { return e }); err != nil {
		t.Errorf("all versions: %v", err)
	}
	for name, spoil := range map[string]func(events) events{
		"the first is missing": func(e events) events { return e[1:] },
		"the last is missing":  func(e events) events { return e[:5] },
		"the last twice":       func(e events) events { return append(e, e[5]) },
		"another key":          func(e events) events { e[3].Kv.Key = []byte(pods.key(1)); return e },
		"another revision":     func(e events) events { e[3].Kv.ModRevision++; return e },
		"the newest value":     func(e events) events { e[3].Kv.Value = e[5].Kv.Value; return e },
		"a delete":             func(e events) events { e[3].Type = mvccpb.DELETE; return e },
	} {
		if err := follow(spoil); !errors.Is(err, ErrWrong) {
			t.Errorf("%s: %v, want ErrWrong", name, err)
		}
	}
}
