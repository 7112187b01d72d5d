package raft

import (
	"bytes"
	"errors"
	"reflect"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

// FuzzCommand checks that a command and a marker are refused, or survive encoding and decoding.
func FuzzCommand(f *testing.F) {
	end := drivers.End{Position: 300, Batch: drivers.BatchID{1, 2}}
	f.Add(appendCommand(nil, end, &drivers.Batch{ID: drivers.BatchID{3}, Time: time.UnixMilli(1_700_000_000_000), Server: 7, Entries: []drivers.Entry{
		{Kind: 1, Meta: []byte("meta"), Value: bytes.Repeat([]byte("v"), 130)}, {Kind: 7, Meta: []byte{0}},
	}}))
	f.Add(encodeMarkerData(end, 99))
	f.Fuzz(func(t *testing.T, data []byte) {
		if end, chain, err := decodeMarkerData(data); err == nil && len(data) > 0 && !bytes.Equal(encodeMarkerData(end, chain), data) {
			t.Errorf("the marker %x was read as %v and %x", data, end, chain)
		}
		c, err := decodeCommand(data)
		if err != nil {
			if !errors.Is(err, drivers.ErrCorrupt) && !errors.Is(err, drivers.ErrNewer) {
				t.Error(err)
			}
			return
		}
		encoded := appendCommand(nil, c.after, c.batch)
		if again, err := decodeCommand(encoded); err != nil || !reflect.DeepEqual(again, c) || len(encoded) > len(data) {
			t.Errorf("%+v came back as %+v, with error %v", c.batch, again.batch, err)
		}
	})
}
