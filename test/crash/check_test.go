package crash

import (
	"context"
	"fmt"
	"os/exec"
)

// checkStore runs keelson check on the store of a stopped server.
func checkStore(ctx context.Context, srv *server) error {
	if *serverName != "keelson" {
		return nil // etcd has no such command
	}
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, srv.Binary, "check", "--data-dir="+srv.DataDir).CombinedOutput()
	if err != nil {
		return fmt.Errorf("keelson check: %w\n%s", err, out)
	}
	return nil
}
