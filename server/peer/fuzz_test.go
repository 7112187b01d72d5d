package peer

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// FuzzCaller reads any metadata, one pair on each line. A caller that is accepted must be sent on unchanged.
func FuzzCaller(f *testing.F) {
	f.Add(keyCluster + "=c1\n" + keyFrom + "=ffffffffffffffff\n" + keyTo + "=2\n" + keyOrigin + "=a\n" + keyNoEntries + "=1")
	f.Add(keyCluster + "=c1\n" + keyFrom + "=1\n" + keyFrom + "=2")
	f.Fuzz(func(t *testing.T, text string) {
		md := metadata.MD{}
		for line := range strings.SplitSeq(text, "\n") {
			key, value, _ := strings.Cut(line, "=")
			md.Append(key, value)
		}
		c, named, err := readCaller(metadata.NewIncomingContext(t.Context(), md))
		if err != nil || !named {
			if err != nil && status.Code(err) != codes.InvalidArgument || !named && c != (caller{}) {
				t.Errorf("got %+v and error %v", c, err)
			}
			return
		}
		sent, _ := metadata.FromOutgoingContext(c.attach(metadata.NewOutgoingContext(t.Context(), md)))
		if again, _, err := readCaller(metadata.NewIncomingContext(t.Context(), sent)); err != nil || again != c {
			t.Errorf("%+v came back as %+v, with error %v", c, again, err)
		}
	})
}
