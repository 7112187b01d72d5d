package mvcc

import "errors"

// These errors are the reasons for refusing a request. A table in the gRPC server maps them to etcd's errors. ErrTooCostly and
// ErrAnswerTooLarge have no equivalent in etcd, so the table maps them to Keelson's own errors.
var (
	ErrCompacted       = errors.New("mvcc: required revision has been compacted")
	ErrFutureRev       = errors.New("mvcc: required revision is a future revision")
	ErrKeyNotFound     = errors.New("mvcc: key not found")
	ErrDuplicateKey    = errors.New("mvcc: duplicate key given in txn request")
	ErrLeaseNotFound   = errors.New("mvcc: requested lease not found")
	ErrLeaseExists     = errors.New("mvcc: lease already exists")
	ErrLeaseTTLTooLong = errors.New("mvcc: too large lease TTL")
	ErrTooCostly       = errors.New("mvcc: the transaction looks at too many keys, or keeps values of too many bytes")
	ErrAnswerTooLarge  = errors.New("mvcc: the answer is larger than 2 GiB")
	ErrNoSpace         = errors.New("mvcc: database space exceeded")
	ErrTooManyQuotas   = errors.New("mvcc: too many quotas")
	ErrCorrupt         = errors.New("mvcc: corrupt cluster")
	ErrStandby         = errors.New("mvcc: the store is a standby")

	ErrMemberExists     = errors.New("mvcc: a member has this id")
	ErrMemberNotFound   = errors.New("mvcc: no member has this id")
	ErrMemberRemoved    = errors.New("mvcc: the member of this id was removed")
	ErrMemberNotLearner = errors.New("mvcc: the member to be promoted is no learner")
	ErrPeerURLExists    = errors.New("mvcc: another member has this peer URL")
	ErrTooManyLearners  = errors.New("mvcc: too many learners")
	ErrNotEnoughStarted = errors.New("mvcc: not enough of the members that vote have started")

	ErrPermissionDenied     = errors.New("mvcc: permission denied")
	ErrInvalidAuthToken     = errors.New("mvcc: the user has another password since the login")
	ErrAuthOldRevision      = errors.New("mvcc: users or roles have changed since the login")
	ErrNoRootUser           = errors.New("mvcc: there is no user root")
	ErrNoRootRole           = errors.New("mvcc: the user root does not have the role root")
	ErrUserEmpty            = errors.New("mvcc: user name is empty")
	ErrUserExists           = errors.New("mvcc: user name already exists")
	ErrUserNotFound         = errors.New("mvcc: user name not found")
	ErrNameTooLong          = errors.New("mvcc: the name of a user or role is too long")
	ErrBadPassword          = errors.New("mvcc: the hash of a password is not in base64")
	ErrRoleEmpty            = errors.New("mvcc: role name is empty")
	ErrRoleExists           = errors.New("mvcc: role name already exists")
	ErrRoleNotFound         = errors.New("mvcc: role name not found")
	ErrRoleNotGranted       = errors.New("mvcc: role is not granted to the user")
	ErrPermissionNotGiven   = errors.New("mvcc: permission not given")
	ErrPermissionNotGranted = errors.New("mvcc: permission is not granted to the role")
	ErrInvalidAuthMgmt      = errors.New("mvcc: invalid auth management")
)
