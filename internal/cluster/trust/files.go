package trust

// These files are in a --pki-dir. The first three are the machine's identity, and the others are made from them.
const (
	KeyFile    = "machine.key"
	SealFile   = "seal.key"
	RecordFile = "record-v1.json"

	// PeerFile is the machine's peer certificate, and MembersFile has those of all listed machines.
	PeerFile, MembersFile = "peer.crt", "members.crt"
	// CAFile has the trusted CAs of the clients.
	CAFile = "ca.crt"
	// ServerFile is for the client port. AdminFile is the client certificate of the commands with --local.
	ServerFile, AdminFile = "server.crt", "admin.crt"
	// SignerFile has the newest CA with its key. The server never reads it: it is for the operator to keep elsewhere.
	SignerFile = "ca-and-key.pem"
)
