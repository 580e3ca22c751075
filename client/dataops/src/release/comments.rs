//! Comments: the annotations that any reader may add, and whose authors the servers verify.

use weft_client::releases::Comment;

use super::Annotation;
use super::erase::permitted;
use super::ledger::Ledger;
use crate::error::{At, Result, optional};
use crate::{governance, random};

impl Ledger {
    /// Returns false, and does nothing, in a cluster that cannot verify the author.
    pub(super) async fn add_comment(&self, version: u64, text: &str) -> Result<bool> {
        let earlier = permitted(self.annotations(version).await)?;

        let mut comment = Comment::default();
        comment.id = random::unique();
        comment.after = earlier.map_or(0, |all| all.len() as u64);
        comment.text = text.into();
        self.volume.add_comment(self.fs.cred(), self.ino, version, comment).await.at(&self.path)
    }

    /// Adds the comments on a version to its other annotations.
    pub(super) async fn with_comments(&self, version: u64, annotations: Vec<Annotation>) -> Result<Vec<Annotation>> {
        let comments = self.volume.comments(self.fs.cred(), self.ino, version).await.at(&self.path);
        Ok(match permitted(optional(comments))?.flatten() {
            Some(comments) => merge(annotations, comments),
            None => annotations,
        })
    }
}

/// Both keep their order, whatever the clocks of their authors showed.
fn merge(annotations: Vec<Annotation>, comments: Vec<Comment>) -> Vec<Annotation> {
    let mut rest = (0u64..).zip(annotations).peekable();
    let mut all = Vec::new();
    for Comment { after, time, author, text, .. } in comments {
        while let Some((_, earlier)) = rest.next_if(|(nth, _)| *nth < after) {
            all.push(earlier);
        }
        let time = governance::time(time);
        all.push(Annotation { time, author, comment: text, verified: true, ..Annotation::default() });
    }

    all.extend(rest.map(|(_, later)| later));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_follows_the_annotations_that_its_author_saw_and_no_file_claims_a_verified_author() {
        let stored: Annotation = serde_json::from_str(r#"{"author":"ada","verified":true}"#).unwrap();
        let comments = [1, 0, 9].map(|after| {
            let mut comment = Comment::default();
            comment.after = after;
            comment
        });

        let all = merge(vec![stored; 2], comments.to_vec());
        assert_eq!(all.iter().map(|each| each.verified).collect::<Vec<_>>(), [false, true, true, false, true]);
    }
}
