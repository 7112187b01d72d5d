package equals

import (
	"bytes"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/protocol/equalspb"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// released is the field that version 26e47f8 appends to its description, and looks for in those of the others.
var released = []byte{0xc0, 0xf3, 0x18, 0x01}

func TestTraitsOfReleasedServers(t *testing.T) {
	member := &pb.Member{ID: 7, Name: "a", ClientURLs: []string{"http://a:2379"}}
	plain, err := proto.Marshal(member)
	assert.OK(t, err)
	// The bytes of the field prove nothing if they stand inside another field.
	lookalike, err := proto.Marshal(&equalspb.Traits{Seat: released})
	assert.OK(t, err)
	for name, c := range map[string]struct {
		info []byte
		want bool
	}{
		"20a2900":   {plain, false},
		"26e47f8":   {slices.Concat(plain, released), true},
		"lookalike": {slices.Concat(plain, lookalike), false},
		"cut":       {slices.Concat(released, plain[:len(plain)-1]), false},
	} {
		if got := traitsOf(drivers.Server{Info: c.info}).GetAuthentication(); got != c.want {
			t.Errorf("%s: authentication is %v", name, got)
		}
	}

	info, err := encodeInfo(member, &equalspb.Traits{Authentication: true, Seat: []byte("seat")})
	assert.OK(t, err)
	if !bytes.HasPrefix(info, slices.Concat(plain, released)) {
		t.Errorf("version 26e47f8 would not understand %x", info)
	}
	assert.Equal(t, string(traitsOf(drivers.Server{Info: info}).GetSeat()), "seat")
}
