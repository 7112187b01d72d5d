package script

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
)

// auditor is the user for the player's own watch of all keys.
// A script that enables authentication must create this user with the role root, and log it in.
const auditor = "auditor"

// login authenticates a user and stores the token for that user's later commands.
func (p *Player) login(ctx context.Context, w *words, _ []string) (string, error) {
	r := &pb.AuthenticateRequest{Name: string(w.bytes("user")), Password: string(w.optional())}
	if err := w.done(); err != nil {
		return "", err
	}
	resp, err := pb.NewAuthClient(p.server.Conn()).Authenticate(ctx, r)
	if err != nil {
		return errorText(err), nil
	}
	p.tokens[r.Name] = resp.Token
	answer := p.answer(resp, nil)
	if r.Name != auditor {
		return answer, nil
	}
	late := p.watch.settle(ctx, p)
	p.watch.close(p.watch.auditor.stream)
	return answer + late, p.watch.audit(p, p.revision+1)
}

// withToken adds the user's token to ctx, if the user has logged in.
func (p *Player) withToken(ctx context.Context, user string) context.Context {
	if token, ok := p.tokens[user]; ok {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
	}
	return ctx
}

// streamName qualifies a stream's name with its user.
func streamName(user, name string) string {
	if user == "" {
		return name
	}
	return user + ":" + name
}
