package picture

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// peerWorld is for the scripts that begin with "peer". A line is "peer NAME WORD…", or a command with its machine.
type peerWorld struct {
	histories []History
	command   []string
}

func (w *peerWorld) apply(t *testing.T, words []string) {
	if words[0] != "peer" {
		w.command = words
		return
	}
	h := History{Answer: selfmanage.Answer{Peer: selfmanage.Peer{Name: words[1], URL: "https://" + words[1] + ":2380"}}, Port: Port{Reach: Open}}
	s := &peerspb.State{Phase: peerspb.State_MEMBER, Name: h.Name, Cluster: 0xc1, Member: uint64(h.Name[0]), LastIndex: 5, Revision: 5}
	s.PeerUrls = []string{h.URL}
	for _, name := range []string{"a", "b", "c"} {
		s.Members = append(s.Members, &peerspb.Member{Id: uint64(name[0]), Name: name, PeerUrls: []string{"https://" + name + ":2380"}})
	}
	h.State = s
	silent := func(reach Reach) { h.State, h.Err, h.Port.Reach = nil, errors.New("no response"), reach }
	for _, word := range words[2:] {
		switch word {
		case "member":
		case "led":
			s.Leader = s.Member
		case "newer":
			s.LastIndex, s.Revision = 9, 9
		case "of-five":
			s.Members = append(s.Members, &peerspb.Member{Id: 'd', Name: "d"}, &peerspb.Member{Id: 'e', Name: "e"})
		case "restored":
			s.Cluster, s.Members = 0xc2, []*peerspb.Member{{Id: s.Member, Name: s.Name}}
		case "empty", "joining":
			h.State = &peerspb.State{Phase: peerspb.State_EMPTY, Joining: word == "joining"}
		case "superseded":
			s.Phase = peerspb.State_SUPERSEDED
		case "damaged":
			s.Phase = peerspb.State_DAMAGED
		case "stopped":
			silent(Refused)
		case "off":
			silent(Silent)
		case "untried":
			silent("")
		case "mute":
			silent(Open)
		default:
			t.Fatalf("unknown word: %s", word)
		}
	}
	w.histories = append(w.histories, h)
}

func (w *peerWorld) verdict() string {
	p := Compose(Evidence{Now: noon, Histories: w.histories})
	site := selfmanage.Site{Name: w.command[1], DataDir: "/data", Installation: selfmanage.Installation{Packaged: true}}
	var said string
	var refusal error
	switch w.command[0] {
	case "restore-on":
		said, refusal = p.Restoring(site)
	case "rejoin-on":
		led, joined, err := p.Rejoining(Rejoin{Site: site, Witness: slices.Contains(w.command, "with-witness")})
		said, refusal = fmt.Sprintf("the cluster is %x, joined already: %v", led.GetCluster(), joined), err
	case "recover-on":
		said, refusal = p.Recovering(Recovery{
			Own:        p.histories(func(h History) bool { return h.Name == site.Name })[0].State,
			Outage:     p.othersThan("").Outage(selfmanage.Observer{Site: site}),
			AcceptLoss: slices.Contains(w.command, "--accept-loss"),
		})
	default:
		return "unknown command"
	}
	if refusal != nil {
		return "refused: " + refusal.Error()
	}
	if said == "" {
		return "allowed"
	}
	return "allowed: " + said
}
