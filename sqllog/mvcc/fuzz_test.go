package mvcc

import (
	"slices"
	"testing"
)

// FuzzMetas checks that a put, a delete and a quota survive encoding and decoding.
func FuzzMetas(f *testing.F) {
	deleted, _ := appendDelete(nil, 300, 2, []string{"/a/b", "/a/bc", "/b"})
	f.Add(deleted)
	f.Add(appendPut(nil, "key", &Version{Main: 300, Sub: 1, Create: 2, Count: 4, Lease: -7, Size: 5}))
	f.Add((&Quota{Prefix: "/registry/pods/", Each: true, Bytes: 1 << 20, Keys: 10, WriteRate: 1000}).Encode())
	f.Fuzz(func(t *testing.T, meta []byte) {
		if key, v, err := decodePut(meta); err == nil {
			if gotKey, got, err := decodePut(appendPut(nil, key, &v)); err != nil || gotKey != key || got != v {
				t.Errorf("the put of %q, %+v came back as %q, %+v, with error %v", key, v, gotKey, got, err)
			}
		}
		if main, sub, keys, _, err := decodeDelete(meta); err == nil {
			again, n := appendDelete(nil, main, sub, keys)
			if gotMain, gotSub, got, _, err := decodeDelete(again); err != nil || gotMain != main || gotSub != sub || !slices.Equal(got, keys[:n]) {
				t.Errorf("the delete of %q came back as %q, with error %v", keys, got, err)
			}
		}
		if q, err := DecodeQuota(meta); err == nil {
			if got, err := DecodeQuota(q.Encode()); err != nil || got != q {
				t.Errorf("%+v came back as %+v, with error %v", q, got, err)
			}
		}
	})
}
